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

from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.base.ports import ClientSession
from corgi.base.wake import NO_WAKE
from corgi.broker.service.futures import Future, all_done
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.shared_operations import SharedOperations
from corgi.broker.transactions.expiry import IdExpiry
from corgi.broker.transactions.in_doubt import InDoubt, write_marker
from corgi.broker.transactions.queries import DECIDED, NamedState, Names
from corgi.broker.transactions.record_format import NEXT, Phase, TransactionState, decode, done, encode, key_of
from corgi.broker.transactions.records import Records, unless_overtaken
from corgi.core.state.atomic.transaction_records import TRANSACTION
from corgi.core.state.atomic.transaction_rules import EPOCH_MAX, encode_marker

SCAN_S = 0.25  # how often a leader checks for overdue transactions
NEXT_S = 0.050  # how long to wait for the next transaction before writing that the last one is done
ABANDONED_MS = 1_000  # the leader also writes the markers of a decision this old
SUBMIT_TIMEOUT_S = 5.0


_replace = msgspec.structs.replace


class _Marked(NamedTuple):
    """A record whose markers this node has applied, and when (monotonic seconds)."""

    record: TransactionState
    since: float


class _Start(NamedTuple):
    """The epoch and number of the last transaction seen under a name, and the elapsed time of its first record."""

    transaction: tuple[int, int]
    written_ms: int


class Decisions:
    """``live`` has the records that are not done, by name, for each Paxos group on this node."""

    def __init__(self, host: ServiceHost, queries: Queries) -> None:
        self._host = host
        self.live: dict[GroupId, dict[bytes, TransactionState]] = defaultdict(dict)
        self.records = Records(host, queries)
        self._queries = queries
        self._marking: SharedOperations[bytes, None] = SharedOperations(host.driver)
        self._marked: dict[bytes, _Marked] = {}
        self._finishing: SharedOperations[bytes, None] = SharedOperations(host.driver)
        self._aborting: SharedOperations[bytes, None] = SharedOperations(host.driver)
        self._began: dict[bytes, _Start] = {}
        self._phase_since: dict[bytes, tuple[tuple[int, int, int], float]] = {}  # the last phase seen, and since when
        self.wake = NO_WAKE
        self._scan_at = host.clock.now()
        self._expiry = IdExpiry(host, self.records)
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

    async def query_for_display(
        self, client: ClientSession, asked: Mapping[GroupId, Names], remaining_s: float
    ) -> QueryResults[NamedState]:
        """Query records for display: a transaction whose markers are applied counts as done. Raises "overloaded"."""
        results = await self._queries.query(client, DECIDED, asked, remaining_s)
        for rows in results.rows.values():
            for position, (name, record) in enumerate(rows):
                if self.markers_applied(name, record):
                    rows[position] = NamedState(name, done(record))
        return results

    async def write(
        self, name: str, before: TransactionState | None, after: TransactionState, remaining_s: float
    ) -> None:
        """Replace the record ``before``. Raises "unsettled" if another write came first, which ``get`` then sees."""
        stored = self.records.get(name)
        if (decode(stored.body) if stored.body else None) != before:
            raise CorgiError("unsettled", "the transaction was changed concurrently")
        previous = Phase.DONE if before is None else before.state
        if (previous, after.state) not in NEXT:  # our bug, but it only needs to fail this request
            change = f"transaction {after.number} of {name!r}: {previous.name} becomes {after.state.name}"
            self._host.note("transaction-wrong", self.home(name), change)
            raise CorgiError("invariant-failed", change)
        ends = previous != Phase.DONE and after.state not in (Phase.OPEN, Phase.STAGED)
        await self.records.replace(name, stored.version, encode(after), remaining_s, ends=ends)

    def markers_applied(self, name: str, record: TransactionState) -> bool:
        """Return whether the markers of this record are applied, so that it could become done."""
        marked = self._marked.get(key_of(name))
        if marked is not None and marked.record == record:
            return True
        return record.state == Phase.STAGED and self._in_doubt.ended(record)

    async def write_markers(self, name: str, remaining_s: float) -> None:
        """Write the markers of the record's decision, if it has one, and wait until all are applied."""
        key = key_of(name)
        while key not in self._marking:
            record = self.get(name)
            if record is None or record.state in (Phase.DONE, Phase.OPEN) or self.markers_applied(name, record):
                return
            if record.state != Phase.STAGED or self._in_doubt.committed(record):
                await self._marking.join(key, self._mark_decided, name, record, remaining_s)
                return
            await unless_overtaken(self._in_doubt.resolve(name, record, remaining_s))
        await self._marking[key]

    async def _mark_decided(self, name: str, record: TransactionState, remaining_s: float) -> None:
        await self.mark(record.groups, record, record.state != Phase.ABORT, remaining_s)
        if self.get(name) == record:
            self._marked[key_of(name)] = _Marked(record, self._host.clock.now())
            self.wake()

    def finish(self, name: str, remaining_s: float) -> Future[None]:
        """Write the markers, then mark the record as done."""
        return self._finishing.join(key_of(name), self._finish, name, remaining_s)

    async def _finish(self, name: str, remaining_s: float) -> None:
        await self.write_markers(name, remaining_s)
        record = self.get(name)  # a staged transaction may have been aborted meanwhile
        if record is not None and self.markers_applied(name, record):
            await unless_overtaken(self.write(name, record, done(record), remaining_s))

    def mark(
        self, groups: tuple[GroupId, ...], record: TransactionState, commit: bool, remaining_s: float
    ) -> Future[None]:
        """End the producer's open transaction in ``groups``, and fence its older epochs there."""
        body = encode_marker(record.producer_id, record.epoch, record.number, self._host.wall_ms(), commit=commit)
        return all_done([write_marker(self._host, group, body, remaining_s) for group in groups])

    # -- background work of the leader of a record's group ------------------------------------------------------------

    def applied(self, group: PaxosGroup) -> None:
        """Update ``live`` from the records that changed in ``group``."""
        records = group.machine.transaction_records
        live = self.live[group.id]
        for key in records.changed:
            if key[:1] == TRANSACTION:
                stored = records.by_key.get(key)
                decided = None if stored is None else decode(stored.body)
                if key in self._marked and self._marked[key].record != decided:
                    del self._marked[key]
                if decided is not None and decided.state != Phase.STAGED:
                    self._in_doubt.forget(decided.producer_id)
                if stored is None or decided is None or decided.state == Phase.DONE:
                    live.pop(key, None)
                    self._began.pop(key, None)
                    self._phase_since.pop(key, None)
                else:
                    live[key] = decided
                    self._note_start(key, decided, stored.log_time_ms)

    def _note_start(self, key: bytes, decided: TransactionState, written_ms: int) -> None:
        """Keep the time of a transaction's first record. After a restart, only that of its last record is known."""
        transaction = decided.epoch, decided.number
        start = self._began.get(key)
        if start is None or start.transaction != transaction or written_ms < start.written_ms:
            self._began[key] = _Start(transaction, written_ms)

    def discard(self) -> None:
        """Forget the operations in progress, so that none that has failed is waited for."""
        self.live.clear()
        self._marking.clear()
        self._finishing.clear()
        self._aborting.clear()
        self._in_doubt.discard()
        self._expiry.discard()

    def opened(self, group: GroupId) -> None:
        """Note that ``group`` has open transactions."""
        self._running.add(group)

    def next_deadline(self) -> float | None:
        if self._marked:
            return min(self._scan_at, next(iter(self._marked.values())).since + NEXT_S)
        return self._scan_at if self._running or any(self.live.values()) else None

    def advance(self, now: float) -> None:
        """Close completed records, and check for overdue transactions in the Paxos groups that this node leads."""
        if self._marked:
            self._close(now)
        if now < self._scan_at:
            return
        self._scan_at = now + SCAN_S
        for group in self._watch.select(self._has_records):
            now_ms = self._host.elapsed_ms(group.id)
            for key, decided in list(self.live[group.id].items()):
                self._check_overdue(group, key, decided, now_ms, self._waited_ms(key, decided, now))
            self._expiry.check(group)
        if self._running:
            here = [live for number, live in self.live.items() if self._host.groups[number].is_serving]
            known = {record.producer_id for live in here for record in live.values()}
            for running in list(self._running):
                group = self._host.groups[running]
                self._in_doubt.find_strays(group, known, now)
                if not group.machine.transactions.running:
                    self._running.discard(running)

    def _has_records(self, group: PaxosGroup) -> bool:
        """Return whether this node leads a group with transaction records."""
        return bool(group.machine.transaction_records.by_key) and group.replica.leading

    def _close(self, now: float) -> None:
        """Mark records as done if no further transaction followed within ``NEXT_S``."""
        for key, (record, since) in list(self._marked.items()):
            if now - since < NEXT_S:
                return
            del self._marked[key]
            name = key[1:].decode()
            if self.get(name) != record:
                continue  # a snapshot brought a newer record
            self._marked[key] = _Marked(record, now)  # requeued until the record is written
            _ = self.finish(name, SUBMIT_TIMEOUT_S)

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
                self._host.driver.spawn(self._in_doubt.learn(decided, SCAN_S))
            late = max(now_ms - stored.log_time_ms, waited_ms) >= (decided.life_ms if doubtful else ABANDONED_MS)
            if late and key not in self._finishing:
                self._host.count("transactions_left_behind")
                _ = self.finish(name, SUBMIT_TIMEOUT_S)
        elif key not in self._aborting and max(now_ms - self._began[key].written_ms, waited_ms) >= decided.life_ms:
            self._host.count("transactions_timed_out")
            _ = self._aborting.join(key, self._abort, name, decided)

    async def _abort(self, name: str, record: TransactionState) -> None:
        # A new epoch rejects the producer's late requests, which could otherwise start another transaction.
        epoch = min(record.epoch + 1, EPOCH_MAX)
        aborted = _replace(record, state=Phase.ABORT, epoch=epoch, timed_out=True)
        await self.write(name, record, aborted, SUBMIT_TIMEOUT_S)
        await self.finish(name, SUBMIT_TIMEOUT_S)
