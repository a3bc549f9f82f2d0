"""Nodes that do not hold a Paxos group have commands chosen in it all the same: they are told what became of them.

Such a node forwards a command under its own id, as any other does, to the group's leader; that one answers when it has
applied it. As a story: (1) the leader stores the command and dies before it could tell; (2) the node forwards it again,
to the next leader; (3) that one finds the id in the group's state, with its outcome, and tells that.

Invariant: a command is applied once, whoever is asked and however often.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from corgi.base.errors import UNSETTLED
from corgi.base.ids import GroupId, NodeId, Offset, Origin, origin_node
from corgi.paxos.messages import Outcomes
from corgi.state.machine import Machine
from corgi.state.outcomes import AppendResult, Outcome

OUTCOMES_MAX = 1_000  # outcomes in one message


class RemoteOutcomes:
    """Of one group: whose commands are under way, and what is to be told in this turn."""

    __slots__ = ("_ready", "_waiting")

    def __init__(self) -> None:
        self._waiting: set[tuple[Origin, int]] = set()
        self._ready: dict[NodeId, list[Outcome]] = {}

    def __bool__(self) -> bool:
        return bool(self._waiting or self._ready)

    def expect(self, machine: Machine, origin: Origin, counter: int) -> None:
        """The origin waits for the outcome of this command; it may be known."""
        if not machine.knows(origin, counter):
            self._waiting.add((origin, counter))
            return
        window = machine.windows[origin >> 48]
        found = window.outcomes.get(counter) if window.origin == origin else None
        unknown = Outcome(origin, counter, UNSETTLED, (), machine.log_time_ms, "the command was given up")
        self._queue(found or unknown)

    def applied(self, outcomes: Iterable[Outcome]) -> None:
        for outcome in outcomes:
            if (outcome.origin, outcome.counter) in self._waiting:
                self._waiting.discard((outcome.origin, outcome.counter))
                self._queue(outcome)

    def forget(self) -> None:
        """Another node leads: what was under way and is not applied goes out again, to that one."""
        self._waiting.clear()

    def take(self, group: GroupId, machine: Machine) -> Iterator[tuple[NodeId, Outcomes]]:
        """What is to be sent now."""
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
    """As the receiver's commands have them."""
    for counter, error, appends, timestamp_ms, detail in ready:
        results = tuple([AppendResult(code, Offset(offset)) for code, offset in appends])
        yield Outcome(origin, counter, error, results, timestamp_ms, detail)
