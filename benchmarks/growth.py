"""The memory of each structure that grows with a node's history, at one size and at ten times that size.

    python benchmarks/growth.py [--scale 1.0] [part of a name ...]

Each structure is built in this process, and measured with tracemalloc. The last column is the cost of a further item.
"""

from __future__ import annotations

import argparse
import gc
import tracemalloc
from collections.abc import Callable
from typing import Any

import numpy as np

from corgi.base.ids import GroupId, LeaderEpoch, Offset, Slot, TopicId
from corgi.base.limits import PRODUCER_WINDOW, SEGMENT_BYTES
from corgi.broker.key_index.memtable import MEMTABLE_POSTINGS, Memtable
from corgi.broker.key_index.runs import Run
from corgi.broker.trace.index import Builder, HistoryIndexes
from corgi.log.space import Space
from corgi.state.cursors import SETTLEMENT, CheckpointKey
from corgi.state.dedup import DedupEntry, DedupIds, portable_key
from corgi.state.index import PartitionLog
from corgi.state.partition_transactions import PartitionTransactions
from corgi.state.producers import Producer
from corgi.state.retry_table import RetryTable, Try
from corgi.state.settled import Settled, settle
from corgi.state.settlement_records import Settlement
from corgi.state.timer_table import Timer, TimerTable
from corgi.state.trace_notes import HistoryRecord

TOPIC = TopicId(100)
NOW_MS = 1_800_000_000_000
FIRST = 10**9  # offsets and ids of a realistic size
TURNS = 10  # producers or workers that take turns


def empty_partitions(count: int) -> list[PartitionLog]:
    return [PartitionLog(TOPIC, number) for number in range(count)]


def partitions(count: int) -> object:
    logs = empty_partitions(count)
    for log in logs:
        log.append(Slot(1), 0, 200, 1, NOW_MS, LeaderEpoch(1))
    return logs


def epochs(count: int) -> object:
    """One batch in each leader epoch, including its index entry."""
    log = PartitionLog(TOPIC, 0)
    for number in range(count):
        log.append(Slot(number + 1), 0, 200, 1000, NOW_MS, LeaderEpoch(number + 1))
    return log


def segments(count: int) -> object:
    space = Space(SEGMENT_BYTES)
    for number in range(count):
        space.add(number * SEGMENT_BYTES, SEGMENT_BYTES // 2)  # type: ignore[arg-type]
    return space


def key_index(count: int, postings: int = MEMTABLE_POSTINGS) -> object:
    """The worst case: distinct keys, in runs that have not been merged."""
    runs, random = [], np.random.default_rng(1)
    for first in range(0, count, postings):
        table = Memtable(Offset(first), LeaderEpoch(1))
        table.add(range(first, first + postings), random.integers(1, 2**62, postings).tolist())
        table.end = Offset(first + postings)
        runs.append(_open_run(table.encode(1)))
    return runs


def _open_run(data: bytes) -> Run:
    run = Run.open("100-0-1.run", len(data), lambda at, length: data[at : at + length])
    assert run is not None
    run.read = lambda _at, _length: b""  # the file is on disk
    return run


def trace_index(count: int) -> object:
    """One settlement per message, below the node's limit of postings."""
    indexes, builder = HistoryIndexes(lambda _group, _slot: None), Builder(0)
    log = PartitionLog(TOPIC, 0)
    log.start = log.end = Offset(count)
    index, key = indexes.current(GroupId(0), log), CheckpointKey(SETTLEMENT, "workers", TOPIC, 0, 0)
    for offset in range(count):
        builder.add(HistoryRecord(NOW_MS, key, Settlement(((offset, offset + 1),))))
        if builder.segment.full or offset == count - 1:
            index.insert(builder.seal())
    return indexes


def aborted(count: int, producers: int = TURNS) -> object:
    transactions = PartitionTransactions()
    for number in range(count):
        transactions.abort(FIRST + number % producers, Offset(FIRST + 2 * number), Offset(FIRST + 2 * number + 1))
    return transactions


def settled(count: int, apart: int) -> object:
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
            producer.remember(sequence, 0, Offset(FIRST), NOW_MS + number)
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


STRUCTURES: dict[str, tuple[Callable[[int], Any], int]] = {
    "empty partitions": (empty_partitions, 1_000),
    "partitions with one batch": (partitions, 1_000),
    "leader epochs of a partition": (epochs, 2_000),
    "log segments": (segments, 2_000),
    "messages in the key index": (key_index, MEMTABLE_POSTINGS),
    "small runs of the key index": (lambda count: key_index(count * 512, 512), 20),
    "settlements in the trace index": (trace_index, 8_192),
    "aborted transactions, few producers": (aborted, 5_000),
    "aborted transactions, a producer each": (lambda count: aborted(count, count), 5_000),
    "settled after one stuck message": (lambda count: settled(count, count), 10_000_000),
    "settled, one in 10,000 stuck": (lambda count: settled(count, 10_000), 1_000_000),
    "retry table entries": (retries, 5_000),
    "producers of a partition": (producers, 2_000),
    "pending timers": (timers, 3_000),
    "deduplication IDs": (dedup_ids, 3_000),
}


def bytes_of(build: Callable[[int], object], count: int) -> int:
    """Return the memory that the result of ``build`` keeps."""
    tracemalloc.start()
    try:
        built = build(count)
        gc.collect()
        size = tracemalloc.get_traced_memory()[0]
        del built
        return size
    finally:
        tracemalloc.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description="The memory of the structures that grow with history.")
    parser.add_argument("names", nargs="*", help="parts of the names of structures; default: all")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies all sizes")
    chosen = parser.parse_args()
    print(f"{'structure':40}{'items':>12}{'bytes':>12}{'at ten times':>14}{'per item':>10}")
    for name, (build, usual) in STRUCTURES.items():
        if chosen.names and not any(wanted in name for wanted in chosen.names):
            continue
        count = max(round(usual * chosen.scale), 10)
        build(10)  # imports and caches do not count
        small, large = bytes_of(build, count), bytes_of(build, 10 * count)
        print(f"{name:40}{count:12,}{small:12,}{large:14,}{(large - small) / (9 * count):10.3f}")


if __name__ == "__main__":
    main()
