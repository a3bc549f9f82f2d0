"""Resolution of staged transactions, which are sent in one request and have no decision record.

A staged transaction is committed once its record says staged and each of its Paxos groups holds its whole part. This is
Paxos Commit, with a Paxos group as each participant. Any node that learns this writes the markers. If the coordinator
fails, another node sends each group a marker under the next epoch that ends only an incomplete part. After that, a
group either has its part or never accepts it.

For example:

1. A node sends the record and the parts, and dies.
2. The part for one group is delayed.
3. The leader of the record's group sends the markers. The group without a part rejects it from now on.
4. The part arrives under an old epoch. The transaction is aborted everywhere.

Invariant: while a record says staged, a group that closed the transaction under the record's epoch has committed it.
"""

from collections.abc import Container, Iterable
from typing import Protocol

import msgspec

from corgi.base.cluster.command import CommandKind
from corgi.base.ids import GroupId
from corgi.base.limits import TRANSACTION_IDLE_S
from corgi.broker.service.expiring_cache import ExpiringCache
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future, all_done
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.shared_operations import SharedOperations
from corgi.broker.service.waits import failure_of, write
from corgi.broker.transactions.queries import FENCE, NAMES, FenceInfo
from corgi.broker.transactions.record_format import Phase, TransactionState
from corgi.broker.transactions.records import CACHE_S, Records
from corgi.core.state.atomic.transaction_rules import EPOCH_MAX, encode_marker
from corgi.core.state.atomic.transactions import Fence
from corgi.core.state.outcomes import Outcome

STRAY_S = 3.0  # a part without a record is investigated after this time
SUBMIT_TIMEOUT_S = 5.0
_replace = msgspec.structs.replace

_Transaction = tuple[int, int]  # epoch and number


class DecisionLog(Protocol):
    """The part of ``decisions.Decisions`` that records and carries out what ``InDoubt`` concludes."""

    records: Records

    def get(self, name: str) -> TransactionState | None: ...

    async def write(
        self, name: str, before: TransactionState | None, after: TransactionState, remaining_s: float
    ) -> None: ...

    def mark(
        self, groups: tuple[GroupId, ...], record: TransactionState, commit: bool, remaining_s: float
    ) -> Future[None]: ...

    def finish(self, name: str, remaining_s: float) -> Future[None]: ...


class InDoubt:
    """Resolves staged transactions, and cleans up parts whose record was never written."""

    def __init__(self, host: ServiceHost, queries: Queries, decisions: DecisionLog) -> None:
        self._host = host
        self._queries = queries
        self._decisions = decisions
        self._reported: ExpiringCache[int, dict[GroupId, FenceInfo]] = ExpiringCache(host.clock, CACHE_S)  # by producer
        self._names: ExpiringCache[int, str] = ExpiringCache(host.clock, CACHE_S)  # of the producers of stray parts
        self._resolving: SharedOperations[str, None] = SharedOperations(host.driver)
        # By group and producer: the open transaction, and since when it has been seen.
        self._open: dict[GroupId, dict[int, tuple[_Transaction, float]]] = {}

    def committed(self, record: TransactionState) -> bool | None:
        """Return whether a staged transaction is committed, or None if its Paxos groups must be queried."""
        whole = True
        for group in record.groups:
            fence = self._fence(group, record.producer_id)
            if fence is None or fence.number < record.number:
                whole = False
            elif fence.epoch == record.epoch:
                if fence.number > record.number or not fence.open:
                    return True
                whole = whole and fence.whole
            elif fence.number == record.number:
                return False
            else:
                whole = False  # the record has changed, and this node has not applied that yet
        return True if whole else None

    def ended(self, record: TransactionState) -> bool:
        """Return whether a staged transaction is known to have its commit marker in every one of its groups."""
        for group in record.groups:
            fence = self._fence(group, record.producer_id)
            if fence is None or fence.open or (fence.epoch, fence.number) != (record.epoch, record.number):
                return False
        return True

    def _fence(self, group: GroupId, producer_id: int) -> Fence | FenceInfo | None:
        """Return the newer of the locally applied fence and the one that the group's leader reported."""
        here = self._host.groups[group]
        applied = here.machine.transactions.fences.get(producer_id) if here.is_serving else None
        reported = (self._reported.get(producer_id) or {}).get(group)
        if reported is None or (applied is not None and _age(applied) >= _age(reported)):
            return applied
        return reported

    def forget(self, producer_id: int) -> None:
        """Drop the cached fences of a producer that has no transaction in doubt."""
        self._reported.forget(producer_id)

    async def learn(self, record: TransactionState, remaining_s: float) -> None:
        """Query the transaction's groups that are hosted elsewhere, without ending anything."""
        elsewhere = [group for group in record.groups if not self._host.groups[group].is_serving]
        await self._query_fences(elsewhere, record.producer_id, remaining_s)

    async def _query_fences(self, groups: Iterable[GroupId], producer_id: int, remaining_s: float) -> None:
        fences = await self._queries.query(None, FENCE, dict.fromkeys(groups, producer_id), remaining_s, current=False)
        known = self._reported.get(producer_id) or {}
        for group, rows in fences.rows.items():
            for fence in rows:
                known[group] = max(fence, known.get(group, fence), key=_age)
        self._reported.put(producer_id, known)

    async def resolve(self, name: str, record: TransactionState, remaining_s: float) -> None:
        """Resolve a staged transaction, and record an abort.

        Afterwards, ``committed`` or the record has the outcome. Raises "unsettled" if another node changed the record.
        """
        if self.committed(record) is False:
            # A new epoch rejects the producer's late requests, which could otherwise start another transaction.
            aborted = _replace(record, state=Phase.ABORT, epoch=min(record.epoch + 1, EPOCH_MAX), timed_out=True)
            await self._decisions.write(name, record, aborted, remaining_s)
        else:
            await self._resolving.join(name, self._resolve, name, record, remaining_s)

    def discard(self) -> None:
        """Forget the probes in progress."""
        self._resolving.clear()

    async def _resolve(self, name: str, record: TransactionState, remaining_s: float) -> None:
        """Have each group end an incomplete part, unless their states decide the transaction already."""
        if not all(self._host.groups[group].is_serving for group in record.groups):
            await self.learn(record, remaining_s)
            if self.committed(record) is not None:
                return
        self._host.count("transactions_in_doubt")
        epoch = min(record.epoch + 1, EPOCH_MAX)
        now_ms = self._host.wall_ms()
        body = encode_marker(record.producer_id, epoch, record.number, now_ms, commit=False, unless_whole=True)
        markers = [write_marker(self._host, group, body, remaining_s) for group in record.groups]
        await failure_of(all_done(markers))
        await self._query_fences(record.groups, record.producer_id, remaining_s)
        if self.committed(record) is not None:  # one group that rejects its part decides it
            return
        for marker in markers:
            failure = await failure_of(marker)
            if failure is not None and failure.code != "transaction-ended":
                raise failure
        await self._decisions.records.confirm(name, remaining_s)

    # -- parts without a record ---------------------------------------------------------------------------------------

    def find_strays(self, group: PaxosGroup, known: Container[int], now: float) -> None:
        """Find parts in a group led by this node that have no record, because their coordinator died or was refused.

        ``known`` has the producers whose records show an open transaction.
        """
        running = group.machine.transactions.running
        before = self._open.pop(group.id, {})
        if not running or not group.replica.leading:
            return
        strays = self._open[group.id] = {}
        for producer_id, fence in running.items():
            if producer_id in known:
                continue
            transaction = fence.epoch, fence.number
            seen, since = before.get(producer_id, (transaction, now))
            if seen != transaction:
                since = now
            elif now - since >= STRAY_S:
                since = now  # check again if it is still there
                self._host.driver.spawn(self._end_stray(group.id, producer_id, transaction))
                if self._host.elapsed_ms(group.id) - fence.log_time_ms > TRANSACTION_IDLE_S * 1000:
                    self._host.driver.spawn(self._end_orphan(group.id, producer_id, transaction))
            strays[producer_id] = transaction, since

    async def _end_stray(self, group: GroupId, producer_id: int, transaction: _Transaction) -> None:
        """Abort parts without a record. The record first moves past the transaction, so it cannot be staged."""
        name = await self._name_of(producer_id)
        if name is None:
            return
        records = self._decisions.records
        if not records.is_local(name):  # usually there is a record, which this node cannot see
            await failure_of(records.confirm(name, SUBMIT_TIMEOUT_S))
        record = self._decisions.get(name)
        if record is None or record.state != Phase.DONE or record.producer_id != producer_id:
            return
        self._host.count("transactions_without_record")
        epoch, number = transaction
        if record.number >= number:
            await self._decisions.mark((group,), _replace(record, number=number), False, SUBMIT_TIMEOUT_S)
            return
        aborted = _replace(
            record,
            state=Phase.ABORT,
            epoch=min(max(epoch, record.epoch) + 1, EPOCH_MAX),
            number=number,
            timed_out=True,
            ended_by=None,
            resumed_by=None,
            groups=self._host.options.durable,
        )
        failure = await failure_of(self._decisions.write(name, record, aborted, SUBMIT_TIMEOUT_S))
        if failure is None or failure.code != "unsettled":
            await self._decisions.finish(name, SUBMIT_TIMEOUT_S)

    async def _end_orphan(self, group: GroupId, producer_id: int, transaction: _Transaction) -> None:
        """Abort a transaction whose record was deleted as idle, as releases up to 0.7.0 could do after a long outage.

        Nobody can commit it: a name without a record gets a new producer.
        """
        asked = dict.fromkeys(map(GroupId, range(self._host.options.groups)), producer_id)
        results = await self._queries.query(None, NAMES, asked, SUBMIT_TIMEOUT_S)
        if results.error or any(results.all()):
            return
        self._host.count("transactions_without_record")
        epoch, number = transaction
        body = encode_marker(producer_id, min(epoch + 1, EPOCH_MAX), number, self._host.wall_ms(), commit=False)
        await write_marker(self._host, group, body, SUBMIT_TIMEOUT_S)

    async def _name_of(self, producer_id: int) -> str | None:
        """Look up a producer's name, which its parts do not carry."""
        name = self._names.get(producer_id)
        if name is None:
            homes = map(GroupId, range(self._host.options.groups))
            asked = dict.fromkeys(homes, producer_id)
            results = await self._queries.query(None, NAMES, asked, SUBMIT_TIMEOUT_S, current=False)
            name = next((row.name for row in results.all()), None)
        if name is not None:
            self._names.put(producer_id, name)
        return name


def write_marker(host: ServiceHost, group: GroupId, body: bytes, timeout_s: float) -> Future[Outcome]:
    """Submit a marker. It is accepted on a full disk too."""
    return write(host, group, CommandKind.MARKER, body, timeout_s=timeout_s, frees_space=True, fence=Unfenced.GUARDED)


def _age(fence: Fence | FenceInfo) -> tuple[int, int, bool, bool]:
    """Return a key that increases with every change of a fence."""
    return fence.epoch, fence.number, not fence.open, fence.whole
