"""Outcomes for commands from nodes that do not host the Paxos group.

Such a node forwards its command to the leader under its own id, like any follower. It never applies the command, so the
leader sends it the outcome. If the leader fails:

1. The leader stores the command, and dies before it replies.
2. The node forwards the command again, to the next leader.
3. That leader finds the id and its outcome in the group's state, and replies with the outcome.

Invariant: a command is applied once, however often and to whichever leader it is sent.
"""

from collections.abc import Iterable, Iterator, Sequence

from corgi.base.errors import UNSETTLED
from corgi.base.ids import GroupId, NodeId, Offset, Origin, origin_node
from corgi.core.paxos.node_messages import Outcomes
from corgi.core.state.machine import Machine
from corgi.core.state.outcomes import AppendResult, Outcome

OUTCOMES_MAX = 1_000  # per message


class RemoteOutcomes:
    """For one group: the commands that remote nodes wait for, and the outcomes to send in this iteration."""

    __slots__ = ("_ready", "_waiting")

    def __init__(self) -> None:
        self._waiting: set[tuple[Origin, int]] = set()
        self._ready: dict[NodeId, list[Outcome]] = {}

    def __bool__(self) -> bool:
        return bool(self._waiting or self._ready)

    def expect(self, machine: Machine, origin: Origin, counter: int) -> None:
        """Register that the origin waits for this command. If it is already applied, queue its outcome."""
        if not machine.knows(origin, counter):
            self._waiting.add((origin, counter))
            return
        window = machine.windows[origin >> 48]
        found = window.outcomes.get(counter) if window.origin == origin else None
        unknown = Outcome(origin, counter, UNSETTLED, (), machine.log_time_ms, "the command was abandoned")
        self._queue(found or unknown)

    def applied(self, outcomes: Iterable[Outcome]) -> None:
        for outcome in outcomes:
            if (outcome.origin, outcome.counter) in self._waiting:
                self._waiting.discard((outcome.origin, outcome.counter))
                self._queue(outcome)

    def forget(self) -> None:
        """Stop waiting, because another node leads. The origins resend their unapplied commands to it."""
        self._waiting.clear()

    def take(self, group: GroupId, machine: Machine) -> Iterator[tuple[NodeId, Outcomes]]:
        """Remove and yield the messages to send now."""
        ready, self._ready = self._ready, {}
        meta_end = Offset(0) if machine.topics is None else machine.topics.end
        for node, outcomes in ready.items():
            window = machine.windows.get(node)
            latest = Origin(0) if window is None else window.origin
            plain = [_plain(outcome) for outcome in outcomes if outcome.origin == latest]
            for first in range(0, len(outcomes), OUTCOMES_MAX):
                yield node, Outcomes(group, latest, tuple(plain[first : first + OUTCOMES_MAX]), meta_end)

    def _queue(self, outcome: Outcome) -> None:
        self._ready.setdefault(origin_node(outcome.origin), []).append(outcome)


_Plain = tuple[int, int, tuple[tuple[int, int], ...], int, str]


def _plain(outcome: Outcome) -> _Plain:
    appends = tuple([(one.error, int(one.base_offset)) for one in outcome.appends])
    return outcome.counter, outcome.error, appends, outcome.timestamp_ms, outcome.detail


def outcomes_of(origin: Origin, ready: Sequence[_Plain]) -> Iterator[Outcome]:
    """Convert the rows of an Outcomes message to outcomes."""
    for counter, error, appends, timestamp_ms, detail in ready:
        results = tuple([AppendResult(code, Offset(offset)) for code, offset in appends])
        yield Outcome(origin, counter, error, results, timestamp_ms, detail)
