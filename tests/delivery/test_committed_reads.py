"""Reads beside an open transaction, in a partition whose deleted batches have left gaps."""

import pytest
from fake_logs import FakeDisk, FakeLog, Waiter
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.ids import GroupId, Offset
from corgi.core.delivery.committed import gather_for_reader, readable_end
from corgi.core.delivery.values import Values
from corgi.core.state.atomic.partition_transactions import PartitionTransactions

BATCH_OFFSETS = 2  # of each batch in a ``FakeLog``
PRODUCER = 7


def log_with(kept, open_batch):
    """Return a partition with the batches for which ``kept`` is true, and a transaction from ``open_batch`` on."""
    log = FakeLog(FakeDisk())
    for _ in kept:
        log.append([100])
    log.entries = [entry for entry, is_kept in zip(log.entries, kept, strict=True) if is_kept]
    log.transactions = PartitionTransactions()
    log.transactions.open[PRODUCER] = Offset(open_batch * BATCH_OFFSETS)
    return log


def read(log, offset, **options):
    values = Values(log.disk.read, log.disk.length)
    limits = {"bytes_max": 1_000_000, "batches_max": 100, "committed": True} | options
    return gather_for_reader(log, GroupId(0), Offset(offset), values=values, waiter=Waiter(), urgent=False, **limits)


@pytest.mark.parametrize("raw", [False, True])
def test_read_passes_the_gap_before_an_open_transaction(raw):
    log = log_with([True, False, False, True], open_batch=3)
    got = read(log, 2, raw=raw)
    assert (got.lengths, got.next_offset) == ([], 6)


def test_reader_past_an_open_transaction_keeps_its_offset():
    log = log_with([True, True, True], open_batch=1)
    got = read(log, 4)
    assert (got.lengths, got.next_offset) == ([], 4)


@given(
    earlier=st.lists(st.booleans(), max_size=8),
    open_batches=st.integers(1, 3),
    batches_max=st.integers(1, 4),
    bytes_max=st.sampled_from([1, 250, 1_000_000]),
    committed=st.booleans(),
)
def test_every_read_advances_and_no_batch_is_skipped(earlier, open_batches, batches_max, bytes_max, committed):
    log = log_with(earlier + [True] * open_batches, open_batch=len(earlier))
    end = readable_end(log, committed=committed)
    offset = batches = 0
    while offset < end:
        got = read(log, offset, raw=True, committed=committed, batches_max=batches_max, bytes_max=bytes_max)
        assert offset < got.next_offset <= end
        offset = got.next_offset
        batches += len(got.lengths)
    assert batches == sum(earlier) + (0 if committed else open_batches)
