"""Transactions sent in one request, which the receiving node coordinates in two rounds.

The first round writes the record and the parts of all Paxos groups concurrently, and the second writes the markers. No
round is needed for the decision: the transaction is committed once the first round is stored. ``in_doubt`` handles the
failure of a coordinator. The reply always follows the final record, so a request may be retried on any node.

Invariant: parts are sent only for the transaction that follows the last ended one, according to this node's record.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from corgi.base import levels
from corgi.base.batch import ATTRIBUTE_CODEC, ATTRIBUTE_TRANSACTIONAL, HEADER_BYTES, check_batch
from corgi.base.command import CommandKind, encode_append
from corgi.base.errors import (
    BY_NUMBER,
    OK,
    TIMEOUT,
    TRANSACTION_ABORTED,
    TRANSACTION_ENDED,
    TRANSACTION_FENCED,
    UNSETTLED,
    CorgiError,
)
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.validation import check_writable
from corgi.broker.transactions import rules
from corgi.broker.transactions.decisions import Decisions
from corgi.broker.transactions.queries import STORED, SentBatch
from corgi.broker.transactions.record_format import Phase, TransactionState
from corgi.broker.transactions.transactions import IN_MEMORY, Call, Transactions
from corgi.state.outcomes import Outcome
from corgi.state.transaction_rules import StagedCheckpoint, encode_transaction_open
from corgi.wire import transaction_messages as t

_NOWHERE = (Offset(-1), -1)
_UNSPECIFIC = (OK, TIMEOUT, TRANSACTION_ABORTED, TRANSACTION_ENDED, TRANSACTION_FENCED)  # the record is more specific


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
    def transact(self, client: ClientSession, correlation: int, message: t.Transact, payload: memoryview) -> None:
        """Coordinate one transaction. If this raises CorgiError, nothing was written."""
        batches: list[_Batch] = []
        at = 0
        for topic, partition, length in message.batches:
            batch = payload[at : at + length]
            at += length
            header = check_batch(batch)
            if (header.attributes & ~ATTRIBUTE_CODEC, header.producer_id, header.producer_epoch) != (
                ATTRIBUTE_TRANSACTIONAL,
                message.producer_id,
                message.producer_epoch,
            ):
                raise CorgiError("invalid-argument", "a batch must be transactional and have the producer's ID")
            place = self._router.to_publish(topic, partition)
            check_writable(place, batch)
            batches.append(_Batch(place.group, topic, partition, bytes(batch)))
        checkpoints: dict[GroupId, list[StagedCheckpoint]] = {}
        for one in message.checkpoints:
            group = self._router.to_write(one.topic, one.partition).group
            checkpoints.setdefault(group, []).append(StagedCheckpoint(*msgspec.structs.astuple(one)))
        groups = tuple(sorted({batch.group for batch in batches} | checkpoints.keys()))
        if any(map(self._host.options.is_memory, groups)):
            raise CorgiError("invalid-argument", IN_MEMORY)
        for group in (self._decisions.home(message.name), *groups):
            if self._host.groups[group].level < levels.STAGED_TRANSACTIONS:
                raise CorgiError("unsupported-version", "single-request transactions need a higher feature level")
        request = _Request(self._host, self._decisions, self._transactions, message, batches, checkpoints, groups)

        def reply(error: int = OK, text: str = "") -> None:
            if not client.closed:
                client.reply(correlation, request.reply(error, text))

        def answer(error: int, text: str) -> None:
            if error:
                reply(error, text)
            else:
                request.find_offsets(self._queries, call.remaining_s, reply)

        call = Call(self._host, self._decisions.records, message.name, message.timeout_ms, request.step, answer)
        call.run()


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
        groups: tuple[GroupId, ...],
    ) -> None:
        self._host = host
        self._decisions = decisions
        self._transactions = transactions
        self._message = message
        self._batches = batches
        self._checkpoints = checkpoints
        self._groups = groups
        self._stored: list[tuple[Offset, int]] = [_NOWHERE] * len(batches)
        self._sent = False
        self._waiting = 0
        self._record: tuple[int, str] = (OK, "")
        self._cause: tuple[int, str] = (OK, "")

    def step(self, call: Call) -> None:
        """Take the next step that the record calls for. Raises CorgiError."""
        message, decisions = self._message, self._decisions
        found = self._transactions.known(message, call)
        if found is None:
            return
        if found.state == Phase.OPEN:
            raise CorgiError("transaction-in-progress", f"transaction {found.number} was opened, and has not ended")
        over = found.state == Phase.DONE or decisions.markers_applied(message.name, found)
        if found.number < message.number and over:
            self._send(call, found)
        elif over:
            if found.state == Phase.DONE and not found.committed:
                raise CorgiError("transaction-aborted", f"transaction {found.number} was aborted")
            call.answer()
        elif found.number == message.number and found.state == Phase.STAGED and not self._sent:
            self._send(call, found)  # another node had this request, and may have died
        else:
            decisions.write_markers(message.name, call.remaining_s, call.written)

    def reply(self, error: int, text: str) -> t.TransactReply:
        if error == TRANSACTION_ABORTED:
            if self._cause[0] not in _UNSPECIFIC:
                error, text = self._cause
            return t.TransactReply(error, text or BY_NUMBER[error].meaning, aborted=True)
        if error:
            return t.TransactReply(error, text or BY_NUMBER[error].meaning)
        return t.TransactReply(OK, "", tuple(self._stored))

    def find_offsets(self, queries: Queries, remaining_s: float, then: Callable[[], None]) -> None:
        """Look up the offsets of batches that an earlier attempt stored."""
        asked: dict[GroupId, list[SentBatch]] = {}
        for at, one in enumerate(self._batches):
            if self._stored[at][0] < 0:
                asked.setdefault(one.group, []).append(
                    SentBatch(at, one.topic, one.partition, one.bytes[:HEADER_BYTES])
                )

        def on_reply(found: QueryResults[tuple[int, Offset]]) -> None:
            for at, offset in found.all():
                self._stored[at] = offset, -1
            then()

        queries.ask(None, STORED, asked, remaining_s, on_reply, current=False)

    # -- sending ------------------------------------------------------------------------------------------------------

    def _send(self, call: Call, found: TransactionState) -> None:
        """Write the record and all parts concurrently."""
        message = self._message
        fencing, producer = self._transactions.fencing, (message.producer_id, message.producer_epoch)
        if not fencing.covers(producer, self._groups):
            if not call.current:
                call.refresh_and_retry()
                return
            fencing.confirmed(producer, self._groups)
        self._sent = True
        self._record = self._cause = (OK, "")
        self._waiting = 1 + len(self._groups) + len(self._batches)

        def recorded(error: int, text: str) -> None:
            self._record = error, text
            self._ended(call)

        if found.number == message.number:
            self._host.later(lambda: recorded(OK, ""))
        else:
            self._decisions.write(message.name, found, self._staged(), call.remaining_s, recorded)
        for group in self._groups:
            places = [(batch.topic, batch.partition) for batch in self._batches if batch.group == group]
            who = message.producer_id, message.producer_epoch, message.number
            body = encode_transaction_open(*who, places, self._checkpoints.get(group, ()))
            self._submit(call, group, CommandKind.TRANSACTION_OPEN, body)
        for number, batch in enumerate(self._batches):
            body = encode_append(batch.topic, batch.partition, batch.bytes)
            self._submit(call, batch.group, CommandKind.DATA, body, number)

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
            started_ms=self._decisions.records.now_ms(message.name),
        )

    def _submit(self, call: Call, group: GroupId, kind: CommandKind, body: bytes, number: int = -1) -> None:
        def ended(outcome: Outcome) -> None:
            if outcome.error:
                self._cause = self._cause if self._cause[0] else (outcome.error, outcome.detail)
            elif number >= 0:
                self._stored[number] = outcome.appends[0].base_offset, outcome.timestamp_ms
            self._ended(call)

        self._host.submit(group, kind, body, ended, timeout_s=call.remaining_s, fence=Unfenced.REQUEST)

    def _ended(self, call: Call) -> None:
        self._waiting -= 1
        if self._waiting:
            return
        if self._record[0] == UNSETTLED:
            self._sent = False
            call.run()
        elif self._record[0]:
            call.answer(*self._record)
        else:
            self._decisions.write_markers(self._message.name, call.remaining_s, call.written)
