"""The base class of a focus: a short run of one workload on a small cluster."""

from collections.abc import Mapping
from random import Random
from typing import ClassVar

from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine, Program
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.faults import Faults


class Scenario:
    """A focused workload and its checks. Every attribute and method has a default, so override only what differs.

    Attributes:
        workloads: Values for fields of ``run.Options``, such as ``{"queues": True}``. The general workloads are
            otherwise off. A flag on the command line takes precedence.
        fault_kinds: The kinds from which a seed draws one to three. It may add others, of any kind.
        mixes_faults: Whether it may add those others.
        paces_s: The mean time between faults is one of these.
        faults_s: The virtual time under faults, including the first second, in which the cluster starts.
        calm_s: How long the clients continue after the faults have healed.
        settle_s: Extra time for ``unfinished`` to become empty.
        required: Coverage counters that every run must raise. Otherwise it fails as ``idle-workload``.
        checks: The names of the checks that only this workload applies. A campaign fails if one judges no case.
    """

    workloads: ClassVar[Mapping[str, object]] = {}
    fault_kinds: ClassVar[tuple[str, ...]] = ("kill", "power", "pause", "isolate", "client-cut")
    mixes_faults: ClassVar[bool] = True
    paces_s: ClassVar[tuple[float, ...]] = (0.3, 0.6)
    faults_s: ClassVar[float] = 3.0
    calm_s: ClassVar[float] = 0.5
    settle_s: ClassVar[float] = 0.0
    required: ClassVar[tuple[str, ...]] = ()
    checks: ClassVar[tuple[str, ...]] = ()

    def __init__(self, context: RunContext, faults: Faults) -> None:
        self.context = context
        self.faults = faults
        self.world = context.world
        self.tally = context.tally
        self.time = context.time
        self.cluster = context.connections.cluster
        self.chance = context.world.stream("scenario")
        self.machines: list[Machine] = []

    @classmethod
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        """Adjust the cluster. By default it has three nodes and two Paxos groups, at the newest feature level."""
        return drawn

    def start(self) -> None:
        """Start the clients. They work while ``context.producing`` is true."""

    def heal(self) -> None:
        """Stop injecting the scenario's own faults."""

    def unfinished(self) -> list[str]:
        """Describe the work that the run still waits for. Polled after producing has stopped."""
        return [f"{machine.name} is running" for machine in self.machines if machine.alive]

    def needs_dates(self) -> bool:
        """Return whether unfinished work depends on the confirmed date, which lags for a while after a clock step."""
        return False

    def replicas_equal(self) -> bool:
        """Return whether no write is in flight in any cluster whose states are compared at the end."""
        return self.cluster.replicas_equal()

    def verify(self) -> None:
        """Report violations to ``context.violate``. The nodes are still running, and their replicas are equal."""

    def spawn(self, name: str, program: Program) -> Machine:
        """Start a client process with the whole SDK."""
        self.machines.append(Machine(self.context, name, program, lambda _: None))
        return self.machines[-1]

    def wind_up(self) -> None:
        for machine in self.machines:
            machine.wind_up()
