"""Builders of the structures that grow with a node's history. Each returns one with ``count`` items."""

import numpy as np

from corgi.base.batches.batch_digests import NO_DIGEST
from corgi.base.ids import GroupId, LeaderEpoch, Offset, Slot, TopicId
from corgi.base.limits import PRODUCER_WINDOW
from corgi.broker.key_index.memtable import MEMTABLE_POSTINGS, Memtable
from corgi.broker.key_index.runs import Run
from corgi.broker.trace.index import Builder, HistoryIndexes
from corgi.core.state.atomic.partition_transactions import PartitionTransactions
from corgi.core.state.consumers.cursors import SETTLEMENT, CheckpointKey
from corgi.core.state.delays.dedup import DedupEntry, DedupIds, portable_key
from corgi.core.state.delays.timer_table import Timer, TimerTable
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.partitions.producers import Producer
from corgi.core.state.queues.retry_table import RetryTable, Try
from corgi.core.state.queues.settled import Settled, settle
from corgi.core.state.queues.settlement_records import Settlement
from corgi.core.state.queues.trace_notes import HistoryRecord

TOPIC = TopicId(100)
NOW_MS = 1_800_000_000_000
FIRST = 10**9  # offsets and ids of a realistic size
PRODUCERS = 10  # of aborted transactions


def partitions(count: int) -> object:
    logs = [PartitionLog(TOPIC, number) for number in range(count)]
    for log in logs:
        log.append(Slot(1), 0, 200, 1, NOW_MS, LeaderEpoch(1))
    return logs


def key_index(count: int, postings: int = MEMTABLE_POSTINGS) -> object:
    """The worst case: distinct keys, in runs that have not been merged."""
    runs, random = [], np.random.default_rng(1)
    for first in range(0, count, postings):
        table = Memtable(Offset(first), LeaderEpoch(1))
        table.add(range(first, first + postings), random.integers(1, 2**62, postings).tolist())
        table.end = Offset(first + postings)
        runs.append(_open_run(table.encode(1)))
    return runs


def small_runs(count: int) -> object:
    return key_index(count * 512, postings=512)


def _open_run(data: bytes) -> Run:
    run = Run.open("100-0-1.run", len(data), lambda at, length: data[at : at + length])
    assert run is not None
    run.read = lambda _at, _length: b""  # the file is on disk
    return run


def trace_index(count: int) -> object:
    """One settlement per message, below the node's limit of postings."""
    indexes, builder = HistoryIndexes(lambda *_: None, lambda *_: None), Builder(0)
    log = PartitionLog(TOPIC, 0)
    log.start = log.end = Offset(count)
    index, key = indexes.current(GroupId(0), log), CheckpointKey(SETTLEMENT, "workers", TOPIC, 0, 0)
    for offset in range(count):
        builder.add(HistoryRecord(NOW_MS, key, Settlement(((offset, offset + 1),))))
        if builder.segment.full or offset == count - 1:
            index.insert(builder.seal())
    return indexes


def aborted(count: int) -> object:
    transactions = PartitionTransactions()
    for number in range(count):
        transactions.abort(FIRST + number % PRODUCERS, Offset(FIRST + 2 * number), Offset(FIRST + 2 * number + 1))
    return transactions


def settled(count: int, apart: int = 10_000) -> object:
    """All messages are settled, except for one in every ``apart``."""
    found = Settled()
    for first in range(0, count, apart):
        found = settle(found, Settlement(((first + 1, first + apart),)), Offset(count + apart))
    return found


def retries(count: int) -> object:
    return RetryTable().updated((FIRST + number, Try(NOW_MS, 1)) for number in range(count))


def producers(count: int) -> object:
    found = {FIRST + number: Producer(0) for number in range(count)}
    for number, producer in enumerate(found.values()):
        for sequence in range(1000, 1001 + PRODUCER_WINDOW):
            producer.remember(sequence, 0, Offset(FIRST), NOW_MS + number, NO_DIGEST)
    return found


def timers(count: int) -> object:
    table = TimerTable()
    for number in range(count):
        table.add(number.to_bytes(12, "big"), Timer(Offset(number), NOW_MS + number, TOPIC, 0))
    return table


def dedup_ids(count: int) -> object:
    ids = DedupIds()
    for number in range(count):
        digest = number.to_bytes(16, "big")
        ids.add(DedupEntry(digest, bytes(12), 60_000, portable=portable_key(1, 0, digest)), number, 0, NOW_MS)
    return ids
