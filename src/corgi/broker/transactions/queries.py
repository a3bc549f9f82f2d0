"""Queries about transactions and prepared messages, answered by a Paxos group's leader from its applied state."""

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from corgi.base.ids import Offset, TopicId
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.host import PaxosGroup
from corgi.broker.transactions.prepared_keys import prepared_id
from corgi.broker.transactions.record_format import Phase, TransactionState, decode, key_of
from corgi.core.state.atomic.transaction_records import PREPARED, TRANSACTION, StoredRecord


class PreparedMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A prepared message that is not settled yet."""

    id: str
    producer: str
    topic: TopicId
    partition: int
    since_ms: int
    check_ms: int
    check_limit: int
    age_ms: int = 0  # in elapsed time


class Names(NamedTuple):
    """Transactional names, or None for all."""

    names: list[str] | None


class NamedState(NamedTuple):
    """A transactional name and its record."""

    name: str
    decided: TransactionState


class SentBatch(NamedTuple):
    """The header of a transaction's batch, and its position ``at`` in the request."""

    at: int
    topic: TopicId
    partition: int
    header: bytes


class Unfinished(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A transaction whose record is not done, or a prepared message."""

    name: str = ""
    decided: TransactionState | None = None
    prepared: PreparedMessage | None = None


class FenceInfo(NamedTuple):
    """A producer's latest transaction in a Paxos group. ``whole``: each of its partitions there has a batch."""

    epoch: int
    number: int
    open: bool
    whole: bool


class _PreparedHeader(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The layout of ``prepared.PreparedRecord``, decoded without copying the batch."""

    producer: str
    topic: TopicId
    partition: int
    batch: msgspec.Raw
    check_ms: int
    check_limit: int
    since_ms: int
    settled: int = 0


_kept = msgspec.msgpack.Decoder(_PreparedHeader).decode


def _unfinished(group: PaxosGroup, _: None) -> Iterator[Unfinished | None]:
    for key, stored in list(group.machine.transaction_records.by_key.items()):
        if key[:1] == TRANSACTION:
            decided = decode(stored.body)
            yield None if decided.state == Phase.DONE else Unfinished(key[1:].decode(), decided)
        else:
            message = _unsettled(group, key, stored)
            yield None if message is None else Unfinished(prepared=message)


def _unsettled(group: PaxosGroup, key: bytes, stored: StoredRecord) -> PreparedMessage | None:
    kept = _kept(stored.body)
    if kept.settled:
        return None
    times = kept.since_ms, kept.check_ms, kept.check_limit, group.machine.elapsed_ms - stored.log_time_ms
    return PreparedMessage(prepared_id(key), kept.producer, kept.topic, kept.partition, *times)


def _waiting(group: PaxosGroup, producers: list[str]) -> Iterator[PreparedMessage | None]:
    wanted = frozenset(producers)
    for key, stored in group.machine.transaction_records.by_key.copy().items():
        message = _unsettled(group, key, stored) if key[:1] == PREPARED else None
        yield message if message is not None and message.producer in wanted else None


def _record(group: PaxosGroup, key: bytes) -> Iterator[StoredRecord | None]:
    yield group.machine.transaction_records.by_key.get(key)


def _decided(group: PaxosGroup, asked: Names) -> Iterator[NamedState | None]:
    records = group.machine.transaction_records.by_key
    for key in list(records) if asked.names is None else map(key_of, asked.names):
        stored = records.get(key) if key[:1] == TRANSACTION else None
        yield None if stored is None else NamedState(key[1:].decode(), decode(stored.body))


def _stored(group: PaxosGroup, batches: list[SentBatch]) -> Iterator[tuple[int, Offset] | None]:
    for one in batches:
        offset = group.machine.stored_at(one.header, one.topic, one.partition, 0, len(one.header))
        yield None if offset is None else (one.at, offset)


def _fence(group: PaxosGroup, producer_id: int) -> Iterator[FenceInfo]:
    fence = group.machine.transactions.fences.get(producer_id)
    if fence is not None:
        yield FenceInfo(fence.epoch, fence.number, fence.open, fence.whole)


def _names(group: PaxosGroup, producer_id: int) -> Iterator[NamedState | None]:
    for one in _decided(group, Names(None)):
        yield one if one is not None and one.decided.producer_id == producer_id else None


UNFINISHED = QueryKind(7, type(None), Unfinished, _unfinished)
FENCE = QueryKind(9, int, FenceInfo, _fence)  # of this producer
NAMES = QueryKind(10, int, NamedState, _names)  # transactional names of this producer
RECORD = QueryKind(16, bytes, StoredRecord, _record)  # of this key
DECIDED = QueryKind(17, Names, NamedState, _decided)
WAITING = QueryKind(18, list[str], PreparedMessage, _waiting)  # of these producers
STORED = QueryKind(19, list[SentBatch], tuple[int, Offset], _stored)
KINDS = (UNFINISHED, FENCE, NAMES, RECORD, DECIDED, WAITING, STORED)
