"""The check that a Paxos group's elapsed time never advances more than true time does.

A lease that ends a few milliseconds early is hard to observe as a client. This check compares the values themselves,
by the true time at which each was created.
"""

from collections.abc import Callable
from math import inf

from corgi.base.cluster.command import VALUE_HEADER_BYTES, Buffer
from corgi.base.ids import GroupId, Slot
from corgi.base.levels import ELAPSED_TIME
from corgi.lab.sim.checks.findings import Findings, Focus
from corgi.lab.sim.checks.true_time import DRIFT
lazy from corgi.broker.paxos_groups.group import Group
lazy from corgi.core.state.machine import Machine, Outcome
lazy from corgi.lab.sim.checks.log_starts import Apply

NAME = "elapsed-ahead"
ROUNDING_S = 0.005  # leaders count whole milliseconds


class ElapsedTimeCheck:
    """Knows when each value was created, and follows every replica that applies it."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._created_at: dict[tuple[GroupId, bytes], float] = {}  # by the value's header
        self._latest_at: dict[tuple[GroupId, Slot], float] = {}  # a value of an earlier ballot may be older than others

    def creating(self, create: Callable[..., bytes]) -> Callable[..., bytes]:
        """Return a wrapper of ``ElapsedTime.value`` that records the true time of each call."""

        def recording(group: Group, *arguments: object) -> bytes:
            value = create(group, *arguments)
            self._created_at.setdefault((group.id, value[:VALUE_HEADER_BYTES]), self._findings.time.now)
            return value

        return recording

    def watched(self, machine: Machine, apply: Apply) -> Apply:
        """Return a wrapper of ``apply`` that compares each value with all earlier ones that this replica applied."""
        findings = self._findings
        least_lead_s = inf  # of elapsed time over true time

        def watching(slot: Slot, value: Buffer) -> list[Outcome]:
            nonlocal least_lead_s
            outcomes = apply(slot, value)
            created_at = self._created_at.get((machine.group, bytes(value[:VALUE_HEADER_BYTES])))
            before = self._latest_at.get((machine.group, Slot(slot - 1)), -inf)
            latest_at = self._latest_at[machine.group, slot] = before if created_at is None else max(before, created_at)
            if created_at is None or machine.level < ELAPSED_TIME:
                return outcomes
            lead_s = machine.elapsed_ms / 1000 - latest_at * (1 + DRIFT)
            least_lead_s = min(least_lead_s, lead_s)
            if findings.tally.fails(NAME, lead_s > least_lead_s + ROUNDING_S):
                text = f"elapsed time of group {machine.group} has gained {lead_s - least_lead_s:.3f} s in slot {slot}"
                findings.violate(NAME, text, Focus(group=machine.group, slot=slot))
            return outcomes

        return watching
