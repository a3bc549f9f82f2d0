"""What became of each transaction, and carrying it out: records in `__transactions`, then markers wherever it wrote.

A transactional name has one record, in the Paxos group that its CRC chooses. Any node may write it, if it names the
version that it replaces; so decisions need no coordinator. Who decides carries out; and whoever leads the record's
group carries out what was left behind, and aborts what has been open for too long: by log time, or by the leader's own
clock since it saw it, since log time stands still behind a clock that was ahead and was set back.

How a record may change is the table ``decided.NEXT``.

Who asked for the decision is answered when the markers are applied. The record is done a little later, or says at once
that the next transaction is open.

Invariant: a marker is proposed only behind its decision, or when all of a staged transaction is stored; a record is
done, or open again, only behind its markers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from itertools import islice

import msgspec

from corgi.base.command import CommandKind
from corgi.base.errors import BY_CODE, OK, UNSETTLED
from corgi.base.ids import GroupId
from corgi.base.limits import TRANSACTION_IDLE_S
from corgi.base.ports import ClientSession
from corgi.broker.service.all_of import AllOf
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.questions import Questions, Told
from corgi.broker.transactions.decided import NEXT, Decided, Phase, decode, done, encode, key_of
from corgi.broker.transactions.in_doubt import InDoubt
from corgi.broker.transactions.questions import DECIDED, Named, Names
from corgi.broker.transactions.records import Records, Then
from corgi.state.transaction_records import TRANSACTION, StoredRecord
from corgi.state.transaction_rules import EPOCH_MAX, encode_marker

LOOK_S = 0.25  # how often a leader looks for what is late
NEXT_S = 0.050  # in which the next transaction may follow, before the record says that the last one is done
LEFT_BEHIND_MS = 1_000  # a decision this old is carried out by the leader as well
SUBMIT_TIMEOUT_S = 5.0
IDLE_MS = int(TRANSACTION_IDLE_S * 1000)  # names that did nothing for so long are forgotten
EXPIRE_PER_LOOK = 200


_replace = msgspec.structs.replace


class Decisions:
    """``live``: by name, the records that are not done, of the groups that lie here."""

    def __init__(self, host: ServiceHost, questions: Questions) -> None:
        self._host = host
        self.live: dict[GroupId, dict[bytes, Decided]] = defaultdict(dict)
        self.records = Records(host, questions)
        self._questions = questions
        self._marking: dict[bytes, list[Then]] = {}
        self._marked: dict[bytes, tuple[Decided, float]] = {}  # by this host, since when; the records do not tell yet
        self._finishing: dict[bytes, list[Then]] = {}
        self._aborting: set[bytes] = set()
        self._standing: dict[bytes, tuple[tuple[int, int, int], float]] = {}  # how a live one stands, and since when
        self._look_at = host.clock.now()
        self._idle: dict[GroupId, Iterator[tuple[bytes, StoredRecord]]] = {}
        self._in_doubt = InDoubt(host, questions, self)
        self._running: set[GroupId] = set()  # groups in which transactions may be open

    def home(self, name: str) -> GroupId:
        """The Paxos group of a name's record."""
        return self.records.home(name)

    def get(self, name: str) -> Decided | None:
        """The record of a name, as far as this node knows."""
        body = self.records.get(name).body
        return decode(body) if body else None

    def ask_shown(
        self,
        client: ClientSession,
        asked: Mapping[GroupId, Names],
        patience_s: float,
        then: Callable[[Told[Named]], None],
    ) -> None:
        """Tell records as users are shown them: what is carried out is done. Raises CorgiError "overloaded"."""

        def told(found: Told[Named]) -> None:
            for rows in found.rows.values():
                rows[:] = [Named(one.name, done(one.decided)) if self.carried_out(*one) else one for one in rows]
            then(found)

        self._questions.ask(client, DECIDED, asked, patience_s, told)

    def write(self, name: str, before: Decided | None, after: Decided, patience_s: float, then: Then) -> None:
        """Replace what was read; "unsettled" if somebody else did before, and the view tells then what."""
        group = self.home(name)
        found = self.records.get(name)
        if (decode(found.body) if found.body else None) != before:
            self._host.later(lambda: then(UNSETTLED, "the transaction has changed meanwhile"))
            return
        stood = Phase.DONE if before is None else before.state
        if (stood, after.state) not in NEXT:  # nothing is written, and whoever asked is told: nobody else is harmed
            change = f"transaction {after.number} of {name!r}: {stood.name} becomes {after.state.name}"
            self._host.note("transaction-wrong", group, change)
            self._host.later(lambda: then(BY_CODE["invariant-failed"].number, change))
            return
        self.records.replace(name, found.version, encode(after), patience_s, then)

    def carried_out(self, name: str, found: Decided) -> bool:
        """Whether this record, which is not done, could be: its markers are applied."""
        marked = self._marked.get(key_of(name))
        if marked is not None and marked[0] == found:
            return True
        return found.state == Phase.STAGED and self._in_doubt.ended(found)

    def carry_out(self, name: str, patience_s: float, then: Then) -> None:
        """Carry out what was decided; ``then`` is called when it is so everywhere, at once if nothing is to be done."""
        key = key_of(name)
        waiting = self._marking.get(key)
        if waiting is not None:
            waiting.append(then)
            return
        found = self.get(name)
        if found is None or found.state in (Phase.DONE, Phase.OPEN) or self.carried_out(name, found):
            then(OK, "")
            return
        if found.state == Phase.STAGED and not self._in_doubt.committed(found):

            def settled(error: int, text: str) -> None:
                if error and error != UNSETTLED:
                    then(error, text)
                else:
                    self.carry_out(name, patience_s, then)

            self._in_doubt.settle(name, found, patience_s, settled)
            return
        self._marking[key] = [then]

        def marked(error: int, text: str) -> None:
            if not error and self.get(name) == found:
                self._marked[key] = found, self._host.clock.now()
            for call in self._marking.pop(key):
                call(error, text)

        self.mark(found.groups, found, found.state != Phase.ABORT, patience_s, marked)

    def finish(self, name: str, patience_s: float, then: Then) -> None:
        """As ``carry_out``, and the record is done."""
        key = key_of(name)
        waiting = self._finishing.get(key)
        if waiting is not None:
            waiting.append(then)
            return
        self._finishing[key] = [then]

        def marked(error: int, text: str) -> None:
            found = self.get(name)  # what was staged may have been aborted meanwhile
            if error or found is None or not self.carried_out(name, found):
                self._finished(key, error, text)
            else:
                self.write(name, found, done(found), patience_s, written)

        def written(error: int, text: str) -> None:
            self._finished(key, OK if error == UNSETTLED else error, text)

        self.carry_out(name, patience_s, marked)

    def mark(self, groups: tuple[GroupId, ...], found: Decided, commit: bool, patience_s: float, then: Then) -> None:
        """Have what this producer has open in these groups ended, and what is older than it fenced."""
        marks = AllOf(len(groups), then)
        now_ms = self._host.wall_ms()
        body = encode_marker(found.producer_id, found.epoch, found.number, now_ms, commit=commit)
        for group in groups:
            self._host.submit(group, CommandKind.MARKER, body, marks.ended, timeout_s=patience_s, makes_room=True)

    # -- what the leader of a record's group does of itself -----------------------------------------------------------

    def applied(self, group: PaxosGroup) -> None:
        """Records were changed in ``group`` in this turn."""
        records = group.machine.transaction_records
        live = self.live[group.id]
        for key in records.changed:
            if key[:1] == TRANSACTION:
                found = records.by_key.get(key)
                decided = None if found is None else decode(found.body)
                if key in self._marked and self._marked[key][0] != decided:
                    del self._marked[key]
                if decided is not None and decided.state != Phase.STAGED:
                    self._in_doubt.forget(decided.producer_id)
                if decided is None or decided.state == Phase.DONE:
                    live.pop(key, None)
                    self._standing.pop(key, None)
                else:
                    live[key] = decided

    def opened(self, group: GroupId) -> None:
        """Transactions are open in this group."""
        self._running.add(group)

    def next_deadline(self) -> float | None:
        if self._marked:
            return min(self._look_at, next(iter(self._marked.values()))[1] + NEXT_S)
        return self._look_at if self._running or any(self.live.values()) else None

    def advance(self, now: float) -> None:
        """Look for what no other transaction has followed, and for what is late in the groups that this node leads."""
        if self._marked:
            self._close(now)
        if now < self._look_at:
            return
        self._look_at = now + LOOK_S
        for group in self._host.groups:
            if group.replica.leading:
                now_ms = max(group.machine.log_time_ms, self._host.wall_ms())
                for key, decided in list(self.live[group.id].items()):
                    self._look(group, key, decided, now_ms, self._waited_ms(key, decided, now))
                self._expire(group, now_ms)
            else:
                self._idle.pop(group.id, None)
        if self._running:
            here = [live for number, live in self.live.items() if self._host.groups[number].held]
            known = {found.producer_id for live in here for found in live.values()}
            for running in list(self._running):
                group = self._host.groups[running]
                self._in_doubt.look(group, known, now)
                if not group.machine.transactions.running:
                    self._running.discard(running)

    def _close(self, now: float) -> None:
        """Write that those are done which no other transaction has followed in time."""
        for key, (found, since) in list(self._marked.items()):
            if now - since < NEXT_S:
                return
            del self._marked[key]
            name = key[1:].decode()
            if self.get(name) != found:
                continue  # a snapshot has told more
            self._marked[key] = found, now  # behind the others, until the record is written
            if key not in self._finishing:
                self.finish(name, SUBMIT_TIMEOUT_S, lambda error, text: None)

    def _waited_ms(self, key: bytes, decided: Decided, now: float) -> float:
        """For how long this node, leading, has seen a transaction stand as it does."""
        how = (decided.epoch, decided.number, decided.state)
        seen, since = self._standing.get(key, (None, now))
        if seen != how:
            self._standing[key] = how, now
            return 0.0
        return (now - since) * 1000

    def _look(self, group: PaxosGroup, key: bytes, decided: Decided, now_ms: int, waited_ms: float) -> None:
        name = key[1:].decode()
        if decided.state != Phase.OPEN:
            stored = group.machine.transaction_records.by_key[key]
            # What is staged is aborted if it is incomplete: its coordinator has as much time as if it were open.
            doubtful = decided.state == Phase.STAGED and self._in_doubt.committed(decided) is None
            if doubtful and waited_ms:
                self._in_doubt.learn(decided, LOOK_S, lambda: None)
            late = max(now_ms - stored.log_time_ms, waited_ms) >= (decided.life_ms if doubtful else LEFT_BEHIND_MS)
            if late and key not in self._finishing:
                self._host.count("transactions_left_behind")
                self.finish(name, SUBMIT_TIMEOUT_S, lambda error, text: None)
        elif key not in self._aborting and max(now_ms - decided.started_ms, waited_ms) >= decided.life_ms:
            self._host.count("transactions_timed_out")
            self._aborting.add(key)

            def aborted(error: int, _text: str) -> None:
                self._aborting.discard(key)
                if not error:
                    self.finish(name, SUBMIT_TIMEOUT_S, lambda error, text: None)

            # The epoch rises, so that what the producer still sends is refused and begins no other transaction.
            epoch = min(decided.epoch + 1, EPOCH_MAX)
            over = _replace(decided, state=Phase.ABORT, epoch=epoch, timed_out=True)
            self.write(name, decided, over, SUBMIT_TIMEOUT_S, aborted)

    def _expire(self, group: PaxosGroup, now_ms: int) -> None:
        """Forget names that have been idle for long, some at a time."""
        records = group.machine.transaction_records
        round_ = self._idle.get(group.id)
        if round_ is None:
            round_ = self._idle[group.id] = iter(list(records.by_key.items()))
        looked = 0
        for key, stored in islice(round_, EXPIRE_PER_LOOK):
            looked += 1
            if key[:1] == TRANSACTION and now_ms - stored.log_time_ms > IDLE_MS and key not in self.live[group.id]:
                self.records.replace(key[1:].decode(), stored.version, None, SUBMIT_TIMEOUT_S, lambda error, text: None)
        if looked < EXPIRE_PER_LOOK:
            del self._idle[group.id]

    def _finished(self, key: bytes, error: int, text: str) -> None:
        for then in self._finishing.pop(key, ()):
            then(error, text)
