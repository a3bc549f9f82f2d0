"""Transactions sent in one request, which the receiving node coordinates in two rounds.

The first round writes the record and the parts of all Paxos groups concurrently, and the second writes the markers. No
round is needed for the decision: the transaction is committed once the first round is stored. ``in_doubt`` handles the
failure of a coordinator. The reply always follows the final record, so a request may be retried on any node.

Invariant: parts are sent only for the transaction that follows the last ended one, according to this node's record.
"""

from collections.abc import Awaitable
from typing import NamedTuple

from corgi.base.batches.batch import ATTRIBUTE_CODEC, ATTRIBUTE_TRANSACTIONAL, HEADER_BYTES, check_batch
from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.errors import OK, CorgiError, write_error
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future, all_done
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRoute, PartitionRouter
from corgi.broker.service.scopes import is_refusal
from corgi.broker.service.validation import check_capacity, check_writable
from corgi.broker.service.waits import failure_of, write
from corgi.broker.storage.space_use import is_new
from corgi.broker.transactions import rules
from corgi.broker.transactions.attempts import Attempts
from corgi.broker.transactions.decisions import Decisions
from corgi.broker.transactions.queries import STORED, SentBatch
from corgi.broker.transactions.record_format import Phase, TransactionState
from corgi.broker.transactions.records import unless_overtaken
from corgi.broker.transactions.transactions import (
    IN_MEMORY,
    Transactions,
    acknowledgements_by_group,
    checkpoints_by_group,
)
from corgi.core.state.atomic.transaction_rules import Acknowledgement, StagedCheckpoint, encode_transaction_open
from corgi.core.state.outcomes import Outcome
from corgi.wire import transaction_messages as t

_UNSPECIFIC = ("timeout", "transaction-aborted", "transaction-ended", "transaction-fenced")  # the record says more


class _Stored(NamedTuple):
    offset: Offset
    timestamp_ms: int


_NOWHERE = _Stored(Offset(-1), -1)


class _Batch(NamedTuple):
    group: GroupId
    topic: TopicId
    partition: int
    bytes: bytes


class StagedTransactions:
    """Serves Transact requests."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        queries: Queries,
        decisions: Decisions,
        transactions: Transactions,
    ) -> None:
        self._host = host
        self._router = router
        self._queries = queries
        self._decisions = decisions
        self._transactions = transactions

    @handles(t.Transact, permission=rules.may_transact, messaging=True)
    def transact(self, client: ClientSession, message: t.Transact, payload: memoryview) -> Awaitable[t.TransactReply]:
        """Coordinate one transaction. If this raises CorgiError, nothing was written."""
        batches: list[_Batch] = []
        position = 0
        has_results = message.acknowledgements or message.checkpoints  # which drain a backlog, also with little memory
        route_to = self._router.to_write if has_results else self._router.to_publish
        inputs = {one.topic for one in message.acknowledgements} | {one.topic for one in message.checkpoints}
        full: CorgiError | None = None
        for topic, partition, length in message.batches:
            batch = payload[position : position + length]
            position += length
            header = check_batch(batch)
            if (header.attributes & ~ATTRIBUTE_CODEC, header.producer_id, header.producer_epoch) != (
                ATTRIBUTE_TRANSACTIONAL,
                message.producer_id,
                message.producer_epoch,
            ):
                raise CorgiError("invalid-argument", "a batch must be transactional and have the producer's ID")
            place = route_to(topic, partition)
            check_writable(place, batch)
            if full is None and topic not in inputs:
                full = _refusal_if_full(place, batch)
            lacks_space = not has_results and place.group in self._transactions.disk_full()
            if lacks_space and is_new(topic, batch, self._host.meta):  # a transactional batch would pass as a result
                full = CorgiError("disk-full")
            batches.append(_Batch(place.group, topic, partition, bytes(batch)))
        checkpoints = checkpoints_by_group(self._router, message.checkpoints)
        acknowledgements = acknowledgements_by_group(self._router, message.acknowledgements)
        groups = tuple(sorted({batch.group for batch in batches} | checkpoints.keys() | acknowledgements.keys()))
        if any(map(self._host.options.is_memory, groups)):
            raise CorgiError("invalid-argument", IN_MEMORY)
        request = _Request(
            self._host, self._decisions, self._transactions, message, batches, checkpoints, acknowledgements, groups
        )
        return request.run(self._queries, full)


def _refusal_if_full(route: PartitionRoute, batch: memoryview) -> CorgiError | None:
    try:
        check_capacity(route, batch)
    except CorgiError as error:
        return error
    return None


class _Request:
    """One transaction in progress. ``_cause`` is the first error with which a part was refused."""

    def __init__(
        self,
        host: ServiceHost,
        decisions: Decisions,
        transactions: Transactions,
        message: t.Transact,
        batches: list[_Batch],
        checkpoints: dict[GroupId, list[StagedCheckpoint]],
        acknowledgements: dict[GroupId, list[Acknowledgement]],
        groups: tuple[GroupId, ...],
    ) -> None:
        self._host = host
        self._decisions = decisions
        self._transactions = transactions
        self._message = message
        self._batches = batches
        self._checkpoints = checkpoints
        self._acknowledgements = acknowledgements
        self._groups = groups
        self._stored = [_NOWHERE] * len(batches)
        self._sent = False
        self._cause: CorgiError | None = None
        self._attempts = Attempts(host, decisions, message.name, message.timeout_ms)

    async def run(self, queries: Queries, full: CorgiError | None) -> t.TransactReply:
        """Return the reply. ``full`` is the error of a full topic or disk, for a transaction that has not begun."""
        try:
            await self._commit(full)
        except CorgiError as error:
            if error.code != "transaction-aborted":
                if self._sent and is_refusal(error):  # its record is stored, so the cluster may commit it
                    raise write_error(error, in_doubt=True) from None
                raise
            cause = self._cause
            if cause is None or cause.code in _UNSPECIFIC:
                cause = error
            return t.TransactReply(cause.kind.number, cause.message, aborted=True)
        await self._find_offsets(queries)
        return t.TransactReply(OK, "", tuple(self._stored))

    async def _commit(self, full: CorgiError | None) -> None:
        """Take the steps that the record calls for, until the transaction has ended."""
        message = self._message
        while True:
            record = await self._transactions.record_for(message, self._attempts)
            if record.state == Phase.OPEN:
                text = f"transaction {record.number} was opened, and has not ended"
                raise CorgiError("transaction-in-progress", text)
            over = record.state == Phase.DONE or self._decisions.markers_applied(message.name, record)
            if record.number < message.number and over and full is not None:
                await self._attempts.refuse_or_refresh(full)
            elif record.number < message.number and over:
                await self._send(record)
            elif over:
                if record.state == Phase.DONE and not record.committed:
                    raise CorgiError("transaction-aborted", f"transaction {record.number} was aborted")
                return
            elif record.number == message.number and record.state == Phase.STAGED and not self._sent:
                await self._send(record)  # another node had this request, and may have died
            else:
                await self._write_markers()

    async def _write_markers(self) -> None:
        await unless_overtaken(self._decisions.write_markers(self._message.name, self._attempts.remaining_s))

    async def _find_offsets(self, queries: Queries) -> None:
        """Look up the offsets of batches that an earlier attempt stored."""
        asked: dict[GroupId, list[SentBatch]] = {}
        for position, batch in enumerate(self._batches):
            if self._stored[position].offset < 0:
                sent = SentBatch(position, batch.topic, batch.partition, batch.bytes[:HEADER_BYTES])
                asked.setdefault(batch.group, []).append(sent)
        if not asked:
            return
        results = await queries.query(None, STORED, asked, self._attempts.remaining_s, current=False)
        for position, offset in results.all():
            self._stored[position] = _Stored(offset, -1)

    # -- sending ------------------------------------------------------------------------------------------------------

    async def _send(self, record: TransactionState) -> None:
        """Write the record and all parts concurrently, and then the markers."""
        message = self._message
        fencing = self._transactions.fencing
        producer = (message.producer_id, message.producer_epoch)
        if not fencing.covers(producer, self._groups):
            if not self._attempts.current:
                await self._attempts.refresh()
                return
            fencing.confirmed(producer, self._groups)
        recording = self._host.driver.start(self._write_record(record))
        await self._write_parts()
        self._sent = await unless_overtaken(recording)
        if self._sent:
            await self._write_markers()

    async def _write_record(self, record: TransactionState) -> None:
        if record.number != self._message.number:
            await self._decisions.write(self._message.name, record, self._staged(), self._attempts.remaining_s)

    async def _write_parts(self) -> None:
        message = self._message
        openings = []
        for group in self._groups:
            partitions = [(batch.topic, batch.partition) for batch in self._batches if batch.group == group]
            checkpoints = self._checkpoints.get(group, ())
            acknowledgements = self._acknowledgements.get(group, ())
            body = encode_transaction_open(
                message.producer_id, message.producer_epoch, message.number, partitions, checkpoints, acknowledgements
            )
            openings.append(self._submit(group, CommandKind.TRANSACTION_OPEN, body))
        appends = [
            self._submit(batch.group, CommandKind.DATA, encode_append(batch.topic, batch.partition, batch.bytes))
            for batch in self._batches
        ]
        self._cause = await failure_of(all_done([*openings, *appends]))
        for position, append in enumerate(appends):
            if append.error is None:
                outcome = append.result()
                self._stored[position] = _Stored(outcome.appends[0].base_offset, outcome.timestamp_ms)

    def _staged(self) -> TransactionState:
        message = self._message
        return TransactionState(
            message.producer_id,
            message.producer_epoch,
            message.number,
            Phase.STAGED,
            groups=self._groups,
            partitions=tuple((batch.topic, batch.partition) for batch in self._batches),
            life_ms=message.life_ms,
            started_ms=self._host.wall_ms(),
        )

    def _submit(self, group: GroupId, kind: CommandKind, body: bytes) -> Future[Outcome]:
        return write(self._host, group, kind, body, timeout_s=self._attempts.remaining_s, fence=Unfenced.REQUEST)
