"""Which batches become a chunk, and when."""

import pytest

from corgi.base.batches.chunks import SPAN_MAX
from corgi.base.ids import Slot, TopicId
from corgi.broker.options import NodeOptions
from corgi.broker.topics.chunk_plan import Progress, Run, next_run
from corgi.core.state.atomic.partition_transactions import PartitionTransactions
from corgi.core.state.partitions.chunking import ENTRIES_MAX
from corgi.core.state.partitions.index import PartitionLog

OPTIONS = NodeOptions(1, bytes(16), bytes(16), 1, (1,))
KIB, MIB = 2**10, 2**20


def log_of(*lengths, records=1, **config):
    log = PartitionLog(TopicId(16), 0)
    log.configure(config)
    for length in lengths:
        log.append(Slot(log.count + 1), 0, length, records, 0, 1)
    return log


def plan(log, *checks_s):
    """Return the next run after checks at these times."""
    progress = Progress(log, 0.0)
    for now in checks_s:
        progress.check(log, now, OPTIONS.chunking_after_s)
    while (run := next_run(log, progress, OPTIONS)) is True:
        pass
    return run or None


def test_tiny_batches_are_due_as_soon_as_they_fill_a_chunk():
    assert plan(log_of(*[256] * 4096)) is None
    assert plan(log_of(*[256] * 4098)) == Run(0, 4096, 4096, MIB, closed=True)


def test_tiny_batches_of_a_quiet_partition_are_due_except_for_the_newest():
    assert plan(log_of(*[256] * 64), 1.0) is None
    assert plan(log_of(*[256] * 65), 1.0) == Run(0, 64, 64, 64 * 256, closed=False)


def test_busy_partition_merges_only_the_batches_that_have_waited():
    log = log_of(*[256] * 100)
    progress = Progress(log, 0.0)
    for now in (10.0, 30.0):
        assert not next_run(log, progress, OPTIONS)
        log.append(Slot(log.count + 1), 0, 256, 1, 0, 1)
        progress.check(log, now, OPTIONS.chunking_after_s)
    assert next_run(log, progress, OPTIONS) == Run(0, 100, 100, 100 * 256, closed=False)


@pytest.mark.parametrize(
    ("length", "config"),
    [
        (16 * KIB, {}),
        (256, {"retention_ms": "60000"}),
        (256, {"retention_bytes": str(10 * MIB)}),
        (256, {"queues": "true", "cleanup": "settled", "cleanup_groups": "workers"}),
    ],
)
def test_larger_and_short_lived_batches_wait(length, config):
    log = log_of(*[length] * 5000, **config)
    assert plan(log, 1.0, 2.0) is None
    assert plan(log, 30.0).size == MIB


@pytest.mark.parametrize("length", [150 * KIB, 600 * KIB, 4 * MIB])
def test_large_batches_are_never_copied(length):
    assert plan(log_of(*[length] * 1000), 30.0) is None


def test_large_batch_ends_a_run():
    log = log_of(256, 256, 600 * KIB, *[256] * 10, 600 * KIB, 256)
    assert plan(log, 30.0) == Run(3, 13, 10, 2560, closed=True)


def test_run_is_limited_in_entries_and_offsets():
    assert plan(log_of(*[70] * 20_000)).entries == ENTRIES_MAX
    assert plan(log_of(*[70] * 100, records=SPAN_MAX // 10)).entries == 10


def test_run_ends_before_the_last_batch_that_precedes_an_open_transaction():
    log = log_of(*[256] * 200)
    log.transactions = PartitionTransactions()
    log.transactions.open[7] = 100
    assert plan(log, 1.0).end == 99


def test_idle_partition_needs_no_checks_once_its_batches_have_waited():
    log = log_of(*[256] * 20)
    progress = Progress(log, 0.0)
    assert not progress.is_final(log, OPTIONS)
    progress.check(log, 30.0, OPTIONS.chunking_after_s)
    assert progress.is_final(log, OPTIONS)
