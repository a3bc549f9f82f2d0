"""Transaction decisions: writing them to `__transactions`, then writing markers to every Paxos group involved.

A transactional name has one record, in the Paxos group that its CRC selects. Any node may write it by naming the
version that it replaces, so decisions need no coordinator. The node that decides writes the markers. The leader of the
record's group completes abandoned decisions, and aborts transactions that time out. It measures both by log time and by
its own clock, because log time stalls after a clock that ran ahead was set back.

``record_format.NEXT`` lists the legal changes of a record. The client is answered when the markers are applied. Shortly
afterwards the record becomes done, or goes directly to the next transaction.

Invariant: a marker is proposed only after its decision, or when all parts of a staged transaction are stored. A record
becomes done, or open again, only after its markers are applied.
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
from corgi.base.wake import NO_WAKE
from corgi.broker.service.all_of import AllOf
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.transactions.in_doubt import InDoubt
from corgi.broker.transactions.queries import DECIDED, NamedState, Names
from corgi.broker.transactions.record_format import NEXT, Phase, TransactionState, decode, done, encode, key_of
from corgi.broker.transactions.records import Records, Then
from corgi.state.transaction_records import TRANSACTION, StoredRecord
from corgi.state.transaction_rules import EPOCH_MAX, encode_marker

SCAN_S = 0.25  # how often a leader checks for overdue transactions
NEXT_S = 0.050  # how long to wait for the next transaction before writing that the last one is done
ABANDONED_MS = 1_000  # the leader also writes the markers of a decision this old
SUBMIT_TIMEOUT_S = 5.0
IDLE_MS = int(TRANSACTION_IDLE_S * 1000)  # names that are idle for this long are deleted
EXPIRED_PER_SCAN = 200


_replace = msgspec.structs.replace


class Decisions:
    """``live`` has the records that are not done, by name, for each Paxos group on this node."""

    def __init__(self, host: ServiceHost, queries: Queries) -> None:
        self._host = host
        self.live: dict[GroupId, dict[bytes, TransactionState]] = defaultdict(dict)
        self.records = Records(host, queries)
        self._queries = queries
        self._marking: dict[bytes, list[Then]] = {}
        self._marked: dict[bytes, tuple[TransactionState, float]] = {}  # markers that this node applied, and when
        self._finishing: dict[bytes, list[Then]] = {}
        self._aborting: set[bytes] = set()
        self._began: dict[bytes, tuple[tuple[int, int], int]] = {}  # the last transaction seen, and its elapsed time
        self._phase_since: dict[bytes, tuple[tuple[int, int, int], float]] = {}  # the last phase seen, and since when
        self.wake = NO_WAKE
        self._scan_at = host.clock.now()
        self._idle: dict[GroupId, Iterator[tuple[bytes, StoredRecord]]] = {}
        self._watch = host.changes.watch()
        self._in_doubt = InDoubt(host, queries, self)
        self._running: set[GroupId] = set()  # groups in which transactions may be open

    def home(self, name: str) -> GroupId:
        """Return the Paxos group that stores the record of ``name``."""
        return self.records.home(name)

    def get(self, name: str) -> TransactionState | None:
        """Return the record of ``name`` as this node knows it, which may be stale."""
        body = self.records.get(name).body
        return decode(body) if body else None

    def query_for_display(
        self,
        client: ClientSession,
        asked: Mapping[GroupId, Names],
        remaining_s: float,
        then: Callable[[QueryResults[NamedState]], None],
    ) -> None:
        """Query records for display: a transaction whose markers are applied counts as done. Raises "overloaded"."""

        def on_reply(found: QueryResults[NamedState]) -> None:
            for rows in found.rows.values():
                rows[:] = [
                    NamedState(one.name, done(one.decided)) if self.markers_applied(*one) else one for one in rows
                ]
            then(found)

        self._queries.ask(client, DECIDED, asked, remaining_s, on_reply)

    def write(
        self, name: str, before: TransactionState | None, after: TransactionState, remaining_s: float, then: Then
    ) -> None:
        """Replace the record ``before``. The result is "unsettled" if another write came first, which ``get`` then
        sees.
        """
        group = self.home(name)
        found = self.records.get(name)
        if (decode(found.body) if found.body else None) != before:
            self._host.later(lambda: then(UNSETTLED, "the transaction was changed concurrently"))
            return
        previous = Phase.DONE if before is None else before.state
        if (previous, after.state) not in NEXT:  # our bug, but it only needs to fail this request
            change = f"transaction {after.number} of {name!r}: {previous.name} becomes {after.state.name}"
            self._host.note("transaction-wrong", group, change)
            self._host.later(lambda: then(BY_CODE["invariant-failed"].number, change))
            return
        self.records.replace(name, found.version, encode(after), remaining_s, then)

    def markers_applied(self, name: str, found: TransactionState) -> bool:
        """Return whether the markers of this record are applied, so that it could become done."""
        marked = self._marked.get(key_of(name))
        if marked is not None and marked[0] == found:
            return True
        return found.state == Phase.STAGED and self._in_doubt.ended(found)

    def write_markers(self, name: str, remaining_s: float, then: Then) -> None:
        """Write the markers of a decision, and call ``then`` when all are applied, or at once if there is none."""
        key = key_of(name)
        waiting = self._marking.get(key)
        if waiting is not None:
            waiting.append(then)
            return
        found = self.get(name)
        if found is None or found.state in (Phase.DONE, Phase.OPEN) or self.markers_applied(name, found):
            then(OK, "")
            return
        if found.state == Phase.STAGED and not self._in_doubt.committed(found):

            def settled(error: int, text: str) -> None:
                if error and error != UNSETTLED:
                    then(error, text)
                else:
                    self.write_markers(name, remaining_s, then)

            self._in_doubt.settle(name, found, remaining_s, settled)
            return
        callers = self._marking[key] = [then]

        def marked(error: int, text: str) -> None:
            if not error and self.get(name) == found:
                self._marked[key] = found, self._host.clock.now()
                self.wake()
            _complete(self._marking, key, callers, error, text)

        self.mark(found.groups, found, found.state != Phase.ABORT, remaining_s, marked)

    def finish(self, name: str, remaining_s: float, then: Then) -> None:
        """Write the markers, then mark the record as done."""
        key = key_of(name)
        waiting = self._finishing.get(key)
        if waiting is not None:
            waiting.append(then)
            return
        callers = self._finishing[key] = [then]

        def marked(error: int, text: str) -> None:
            found = self.get(name)  # a staged transaction may have been aborted meanwhile
            if error or found is None or not self.markers_applied(name, found):
                _complete(self._finishing, key, callers, error, text)
            else:
                self.write(name, found, done(found), remaining_s, written)

        def written(error: int, text: str) -> None:
            _complete(self._finishing, key, callers, OK if error == UNSETTLED else error, text)

        self.write_markers(name, remaining_s, marked)

    def mark(
        self, groups: tuple[GroupId, ...], found: TransactionState, commit: bool, remaining_s: float, then: Then
    ) -> None:
        """End the producer's open transaction in ``groups``, and fence its older epochs there."""
        marks = AllOf(len(groups), then)
        now_ms = self._host.wall_ms()
        body = encode_marker(found.producer_id, found.epoch, found.number, now_ms, commit=commit)
        for group in groups:
            self._host.submit(
                group,
                CommandKind.MARKER,
                body,
                marks.ended,
                timeout_s=remaining_s,
                frees_space=True,
                fence=Unfenced.GUARDED,
            )

    # -- background work of the leader of a record's group ------------------------------------------------------------

    def applied(self, group: PaxosGroup) -> None:
        """Update ``live`` from the records that changed in ``group``."""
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
                if found is None or decided is None or decided.state == Phase.DONE:
                    live.pop(key, None)
                    self._began.pop(key, None)
                    self._phase_since.pop(key, None)
                else:
                    live[key] = decided
                    self._note_start(key, decided, found.log_time_ms)

    def _note_start(self, key: bytes, decided: TransactionState, written_ms: int) -> None:
        """Keep the time of a transaction's first record. After a restart, only that of its last record is known."""
        transaction = decided.epoch, decided.number
        seen, began_ms = self._began.get(key, (None, 0))
        if seen != transaction or written_ms < began_ms:
            self._began[key] = transaction, written_ms

    def discard(self) -> None:
        """Forget the operations in progress, so that none that has failed is waited for."""
        self.live.clear()
        self._marking.clear()
        self._finishing.clear()
        self._aborting.clear()
        self._in_doubt.discard()

    def opened(self, group: GroupId) -> None:
        """Note that ``group`` has open transactions."""
        self._running.add(group)

    def next_deadline(self) -> float | None:
        if self._marked:
            return min(self._scan_at, next(iter(self._marked.values()))[1] + NEXT_S)
        return self._scan_at if self._running or any(self.live.values()) else None

    def advance(self, now: float) -> None:
        """Close completed records, and check for overdue transactions in the Paxos groups that this node leads."""
        if self._marked:
            self._close(now)
        if now < self._scan_at:
            return
        self._scan_at = now + SCAN_S
        for group in self._watch.select(self._has_records):
            if group.replica.leading:
                now_ms = self._host.elapsed_ms(group.id)
                for key, decided in list(self.live[group.id].items()):
                    self._check_overdue(group, key, decided, now_ms, self._waited_ms(key, decided, now))
                self._expire(group, now_ms)
            else:
                self._idle.pop(group.id, None)
        if self._running:
            here = [live for number, live in self.live.items() if self._host.groups[number].held]
            known = {found.producer_id for live in here for found in live.values()}
            for running in list(self._running):
                group = self._host.groups[running]
                self._in_doubt.find_strays(group, known, now)
                if not group.machine.transactions.running:
                    self._running.discard(running)

    def _has_records(self, group: PaxosGroup) -> bool:
        """Return whether this node leads a group with transaction records, or has an unfinished scan of it."""
        return group.id in self._idle or (bool(group.machine.transaction_records.by_key) and group.replica.leading)

    def _close(self, now: float) -> None:
        """Mark records as done if no further transaction followed within ``NEXT_S``."""
        for key, (found, since) in list(self._marked.items()):
            if now - since < NEXT_S:
                return
            del self._marked[key]
            name = key[1:].decode()
            if self.get(name) != found:
                continue  # a snapshot brought a newer record
            self._marked[key] = found, now  # requeued until the record is written
            if key not in self._finishing:
                self.finish(name, SUBMIT_TIMEOUT_S, lambda error, text: None)

    def _waited_ms(self, key: bytes, decided: TransactionState, now: float) -> float:
        """Return how long this node, as leader, has seen the transaction in its current phase."""
        how = (decided.epoch, decided.number, decided.state)
        seen, since = self._phase_since.get(key, (None, now))
        if seen != how:
            self._phase_since[key] = how, now
            return 0.0
        return (now - since) * 1000

    def _check_overdue(
        self, group: PaxosGroup, key: bytes, decided: TransactionState, now_ms: int, waited_ms: float
    ) -> None:
        name = key[1:].decode()
        if decided.state != Phase.OPEN:
            stored = group.machine.transaction_records.by_key[key]
            # An incomplete staged transaction is aborted, so its coordinator gets the full transaction timeout.
            doubtful = decided.state == Phase.STAGED and self._in_doubt.committed(decided) is None
            if doubtful and waited_ms:
                self._in_doubt.learn(decided, SCAN_S, lambda: None)
            late = max(now_ms - stored.log_time_ms, waited_ms) >= (decided.life_ms if doubtful else ABANDONED_MS)
            if late and key not in self._finishing:
                self._host.count("transactions_left_behind")
                self.finish(name, SUBMIT_TIMEOUT_S, lambda error, text: None)
        elif key not in self._aborting and max(now_ms - self._began[key][1], waited_ms) >= decided.life_ms:
            self._host.count("transactions_timed_out")
            self._aborting.add(key)

            def aborted(error: int, _text: str) -> None:
                self._aborting.discard(key)
                if not error:
                    self.finish(name, SUBMIT_TIMEOUT_S, lambda error, text: None)

            # A new epoch rejects the producer's late requests, which could otherwise start another transaction.
            epoch = min(decided.epoch + 1, EPOCH_MAX)
            over = _replace(decided, state=Phase.ABORT, epoch=epoch, timed_out=True)
            self.write(name, decided, over, SUBMIT_TIMEOUT_S, aborted)

    def _expire(self, group: PaxosGroup, now_ms: int) -> None:
        """Delete the records of names that have been idle for long, a few per call."""
        records = group.machine.transaction_records
        round_ = self._idle.get(group.id)
        if round_ is None:
            round_ = self._idle[group.id] = iter(list(records.by_key.items()))
        scanned = 0
        for key, stored in islice(round_, EXPIRED_PER_SCAN):
            scanned += 1
            if key[:1] == TRANSACTION and now_ms - stored.log_time_ms > IDLE_MS and key not in self.live[group.id]:
                self.records.replace(key[1:].decode(), stored.version, None, SUBMIT_TIMEOUT_S, lambda error, text: None)
        if scanned < EXPIRED_PER_SCAN:
            del self._idle[group.id]


def _complete(operations: dict[bytes, list[Then]], key: bytes, callers: list[Then], error: int, text: str) -> None:
    """Report an operation's result to its callers. After ``discard``, the key may belong to a later operation."""
    if operations.get(key) is callers:
        del operations[key]
    for then in callers:
        then(error, text)
