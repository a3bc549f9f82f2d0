"""Transactions that were sent whole and have no decision of their own: committed or not, and who ends them.

Such a transaction is committed as soon as its record says that it is staged and each of its Paxos groups holds all of
its part (Paxos Commit: each participant is a consensus of its own). Whoever finds that out ends it. If its coordinator
does not, somebody else asks the groups, and each of them either has its part or never takes it any more: a marker that
ends only what is incomplete, under the next epoch, sees to that.

As a story: (1) a node sends record and parts, and dies; (2) the part of one group is lost; (3) the leader of the
record's group asks; the group without a part refuses it from now on; (4) the part arrives late, under an epoch that is
over. The transaction is aborted, everywhere.

Invariant: while a record says staged, a group that has closed the transaction under its own epoch has committed it.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from corgi.base.command import CommandKind
from corgi.base.errors import OK, TRANSACTION_ENDED, UNSETTLED
from corgi.base.ids import GroupId
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.questions import Questions, Told
from corgi.broker.service.recent import Recent
from corgi.broker.transactions.decided import Decided, Phase
from corgi.broker.transactions.questions import FENCE, NAMES, FenceTold, Named
from corgi.broker.transactions.records import TOLD_S, Then
from corgi.state.outcomes import Outcome
from corgi.state.transaction_rules import EPOCH_MAX, encode_marker
from corgi.state.transactions import Fence

if TYPE_CHECKING:
    from corgi.broker.transactions.decisions import Decisions

STRAY_S = 3.0  # a part without a record is looked into after this time
SUBMIT_TIMEOUT_S = 5.0
_replace = msgspec.structs.replace

_At = tuple[int, int]  # epoch and number of a transaction


class InDoubt:
    """What the groups say of staged transactions, and parts whose record was never written."""

    def __init__(self, host: ServiceHost, questions: Questions, decisions: Decisions) -> None:
        self._host = host
        self._questions = questions
        self._decisions = decisions
        self._told: Recent[int, dict[GroupId, FenceTold]] = Recent(host.clock, TOLD_S)  # by producer
        self._names: Recent[int, str] = Recent(host.clock, TOLD_S)  # of producers whose parts were looked into
        self._asking: dict[str, list[Then]] = {}
        self._open: dict[GroupId, dict[int, tuple[_At, float]]] = {}  # by producer: which transaction, since when

    def committed(self, found: Decided) -> bool | None:
        """Whether a staged transaction is, as far as is known here of its groups; None: they have to be asked."""
        whole = True
        for group in found.groups:
            fence = self._fence(group, found.producer_id)
            if fence is None or fence.number < found.number:
                whole = False
            elif fence.epoch == found.epoch:
                if fence.number > found.number or not fence.open:
                    return True
                whole = whole and fence.whole
            elif fence.number == found.number:
                return False
            else:
                whole = False  # the record has changed since, and this node is about to hear of it
        return True if whole else None

    def ended(self, found: Decided) -> bool:
        """Whether a staged transaction is committed in each of its groups, as far as is known here."""
        for group in found.groups:
            fence = self._fence(group, found.producer_id)
            if fence is None or fence.open or (fence.epoch, fence.number) != (found.epoch, found.number):
                return False
        return True

    def _fence(self, group: GroupId, producer_id: int) -> Fence | FenceTold | None:
        """What is applied here of the group, or what its leader told, whichever is later."""
        here = self._host.groups[group]
        applied = here.machine.transactions.fences.get(producer_id) if here.held else None
        told = (self._told.get(producer_id) or {}).get(group)
        if told is None or (applied is not None and _age(applied) >= _age(told)):
            return applied
        return told

    def forget(self, producer_id: int) -> None:
        """No transaction of this producer is in doubt."""
        self._told.forget(producer_id)

    def learn(self, found: Decided, patience_s: float, then: Callable[[], None]) -> None:
        """Ask those groups of a staged transaction that lie elsewhere what they have of it; that ends nothing."""
        elsewhere = [group for group in found.groups if not self._host.groups[group].held]
        self._ask(elsewhere, found.producer_id, patience_s, then)

    def _ask(self, groups: Iterable[GroupId], producer_id: int, patience_s: float, then: Callable[[], None]) -> None:
        def told(fences: Told[FenceTold]) -> None:
            known = self._told.get(producer_id) or {}
            for group, rows in fences.rows.items():
                for fence in rows:
                    known[group] = max(fence, known.get(group, fence), key=_age)
            self._told.put(producer_id, known)
            then()

        self._questions.ask(None, FENCE, dict.fromkeys(groups, producer_id), patience_s, told, current=False)

    def settle(self, name: str, found: Decided, patience_s: float, then: Then) -> None:
        """Find out what became of a staged transaction, and write it down if it is aborted. "unsettled": somebody else
        has changed the record. Behind success ``committed`` tells more, or the record."""
        if self.committed(found) is False:
            # The epoch rises, so that what its producer still sends is refused and begins no other transaction.
            over = _replace(found, state=Phase.ABORT, epoch=min(found.epoch + 1, EPOCH_MAX), timed_out=True)
            self._decisions.write(name, found, over, patience_s, then)
            return
        waiting = self._asking.get(name)
        if waiting is not None:
            waiting.append(then)
            return
        self._asking[name] = [then]

        def learned() -> None:
            if self.committed(found) is None:
                self._find_out(name, found, patience_s)
            else:
                self._settled(name, OK, "")

        if all(self._host.groups[group].held for group in found.groups):
            self._find_out(name, found, patience_s)
        else:
            self.learn(found, patience_s, learned)

    def _settled(self, name: str, error: int, text: str) -> None:
        for call in self._asking.pop(name):
            call(error, text)

    def _find_out(self, name: str, found: Decided, patience_s: float) -> None:
        """Have each group end what is incomplete, and ask what it has."""
        self._host.count("transactions_in_doubt")
        settled = partial(self._settled, name)
        left, failure = len(found.groups), (OK, "")

        def told(outcome: Outcome) -> None:
            nonlocal left, failure
            left -= 1
            if outcome.error not in (OK, TRANSACTION_ENDED):
                failure = outcome.error, outcome.detail
            if not left:
                self._ask(found.groups, found.producer_id, patience_s, known)

        def known() -> None:
            if self.committed(found) is not None:  # one group that never takes its part is enough
                settled(OK, "")
            elif failure[0]:
                settled(*failure)
            else:
                self._decisions.records.confirm(name, patience_s, settled)

        epoch = min(found.epoch + 1, EPOCH_MAX)
        body = encode_marker(
            found.producer_id, epoch, found.number, self._host.wall_ms(), commit=False, unless_whole=True
        )
        for group in found.groups:
            self._host.submit(group, CommandKind.MARKER, body, told, timeout_s=patience_s, makes_room=True)

    # -- parts without a record ---------------------------------------------------------------------------------------

    def look(self, group: PaxosGroup, known: Container[int], now: float) -> None:
        """Look for parts in a group that this node leads whose record was never written: their coordinator died, or
        was refused. ``known``: producers whose record tells of an open transaction."""
        running = group.machine.transactions.running
        before = self._open.pop(group.id, {})
        if not running or not group.replica.leading:
            return
        strays = self._open[group.id] = {}
        for producer_id, fence in running.items():
            if producer_id in known:
                continue
            at = fence.epoch, fence.number
            seen, since = before.get(producer_id, (at, now))
            strays[producer_id] = at, since if seen == at else now
            if seen == at and now - since >= STRAY_S:
                strays[producer_id] = at, now  # if it stays, it is looked into again
                self._search(group, producer_id, at)

    def _search(self, group: PaxosGroup, producer_id: int, at: _At) -> None:
        """Find the name of a producer, which its parts do not tell, and end them."""

        def named(name: str) -> None:
            records = self._decisions.records
            self._names.put(producer_id, name)
            if records.held(name):
                self._end_stray(group, name, producer_id, at)
            else:  # mostly the record tells of it, and this node could not see that
                records.confirm(
                    name, SUBMIT_TIMEOUT_S, lambda error, text: self._end_stray(group, name, producer_id, at)
                )

        def told(names: Told[Named]) -> None:
            for one in names.all():
                named(one.name)

        if known := self._names.get(producer_id):
            named(known)
            return

        homes = [home.id for home in self._host.groups[: self._host.options.groups]]
        self._questions.ask(None, NAMES, dict.fromkeys(homes, producer_id), SUBMIT_TIMEOUT_S, told, current=False)

    def _end_stray(self, group: PaxosGroup, name: str, producer_id: int, at: _At) -> None:
        """First the record passes this transaction: then nobody can stage it any more."""
        found = self._decisions.get(name)
        if found is None or found.state != Phase.DONE or found.producer_id != producer_id:
            return
        self._host.count("transactions_without_record")
        epoch, number = at
        if found.number >= number:
            stray = _replace(found, number=number)
            self._decisions.mark((group.id,), stray, False, SUBMIT_TIMEOUT_S, lambda error, text: None)
            return
        everywhere = self._host.options.durable
        over = _replace(
            found,
            state=Phase.ABORT,
            epoch=min(max(epoch, found.epoch) + 1, EPOCH_MAX),
            number=number,
            timed_out=True,
            groups=everywhere,
        )

        def written(error: int, _text: str) -> None:
            if error != UNSETTLED:
                self._decisions.finish(name, SUBMIT_TIMEOUT_S, lambda error, text: None)

        self._decisions.write(name, found, over, SUBMIT_TIMEOUT_S, written)


def _age(fence: Fence | FenceTold) -> tuple[int, int, bool, bool]:
    """It grows with each change of a fence."""
    return fence.epoch, fence.number, not fence.open, fence.whole
