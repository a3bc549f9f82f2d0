"""The interface of a cluster on which programs run."""

from abc import ABC, abstractmethod
from types import MappingProxyType


class Site(ABC):
    """A cluster and its clients, for one program."""

    name = ""  # in ``real.sites.SITES``
    worker_options = MappingProxyType({})
    faults = ()  # the kinds that ``strike`` or ``lasting`` accepts
    outages = ()  # further kinds for ``strike``, which outlast timeouts and sessions
    patience_s = 0.0  # how much longer than the manual allows the product may differ from the model

    def __init__(self, program):
        self.program = program
        self.caller = None  # the client that makes the calls of steps

    def supports(self, step):
        """Return whether the step can run here. A program skips the others."""
        return True

    def allows(self, step, state):
        """Return whether a step that is supported, and applies, can run here in this state."""
        return True

    def stops_service(self, kind):
        """Return whether an outage leaves the workers without a leader."""
        return False

    def leak_check(self, client):
        """Return a ``LeakCheck`` that starts now, or None if the nodes cannot be inspected."""
        return

    def leader_epochs(self):
        """Return the leader epoch of each Paxos group that has had a leader, if the nodes can be inspected."""
        return {}

    @abstractmethod
    def run(self, main):
        """Start the cluster, await ``main()``, and stop the cluster."""

    @abstractmethod
    def now(self):
        """Return the Unix time."""

    @abstractmethod
    async def connect(self):
        """Return a new client, with the interface of ``corgi.Corgi``."""

    @abstractmethod
    def kill(self, client):
        """End a client's connections as the death of its process would."""

    @abstractmethod
    def block_on(self, coroutine):
        """Run a coroutine for a thread handler, which returns what this returns."""

    @abstractmethod
    async def strike(self, kind, node):
        """Inject a fault, and return when it is over."""
