"""Fencing in all Paxos groups, also in those that are made later and so have no marker of an earlier takeover.

As a story: (1) a producer begins under a name, and its predecessor is fenced in every group; (2) a further group is
made; (3) the predecessor writes there, where nothing tells of its end. So a node confirms a producer's epoch by its
record before it first writes for it to a further group; and who begins under a name learns, behind the write of the
record, which groups there are. Whichever of the two comes second sees the other.

Invariant: once a producer is told that it has begun, no group takes anything of an older epoch.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from corgi.base import levels
from corgi.base.command import CommandKind
from corgi.base.errors import OK, TRANSACTION_FENCED
from corgi.base.ids import GroupId
from corgi.broker.service.all_of import AllOf
from corgi.broker.service.barriers import META_GROUP
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.questions import Questions, Told
from corgi.broker.service.recent import Recent
from corgi.broker.transactions.decided import Decided
from corgi.broker.transactions.decisions import Decisions
from corgi.broker.transactions.questions import NAMES, Named
from corgi.broker.transactions.records import Then
from corgi.state.outcomes import Outcome

Producer = tuple[int, int]  # id and epoch


class Fencing:
    """Both halves of it."""

    def __init__(self, host: ServiceHost, questions: Questions, decisions: Decisions) -> None:
        self._host = host
        self._questions = questions
        self._decisions = decisions
        self._highest: Recent[Producer, int] = Recent(host.clock, inf)  # the last group that a successor would fence

    def fence(self, name: str, written: Decided, patience_s: float, then: Then) -> None:
        """End in every group what is older than this record, which has just been written."""
        known = self._host.options.durable
        may_grow = self._host.groups[self._decisions.home(name)].level >= levels.REPLICA_SETS
        marks = AllOf(1 + may_grow, then)

        def passed(outcome: Outcome) -> None:
            if outcome.error:
                marks.ended(outcome)
            else:
                self._decisions.mark(self._host.options.durable[len(known) :], written, False, patience_s, marks.told)

        self._decisions.mark(known, written, False, patience_s, marks.told)
        if may_grow:
            self._host.submit(META_GROUP, CommandKind.BARRIER, b"", passed, timeout_s=patience_s, makes_room=True)

    def covers(self, producer: Producer, groups: Iterable[GroupId]) -> bool:
        """Whether these groups refuse the producer by themselves once it has a successor."""
        return max(groups, default=0) <= (self._highest.get(producer) or self._host.options.first_groups - 1)

    def confirmed(self, producer: Producer, groups: Iterable[GroupId]) -> None:
        """It had no successor at a time when these groups, which were not covered, were there."""
        self._highest.put(producer, max(groups))

    def admit(self, producer: Producer, group: GroupId, patience_s: float, then: Then) -> None:
        """Call ``then`` when the group covers a producer whose name is not known, or with why it does not."""
        if producer[0] < 0 or self.covers(producer, (group,)):
            then(OK, "")
            return

        def told(found: Told[Named]) -> None:
            epochs = [one.decided.epoch for one in found.all()]
            if epochs and epochs[0] > producer[1]:
                then(TRANSACTION_FENCED, "a newer producer of this name has taken over")
            elif found.errors and not epochs:
                then(found.error, "")
            else:
                self.confirmed(producer, (group,))
                then(OK, "")

        homes = map(GroupId, range(self._host.options.groups))
        self._questions.ask(None, NAMES, dict.fromkeys(homes, producer[0]), patience_s, told)
