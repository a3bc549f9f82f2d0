"""The division of a worker's unconfirmed settlements into requests."""

from corgi.client.consume.leases.pending_settlements import (
    ENTRIES_MAX,
    RESULTS_BYTES,
    TEXT_BYTES_MAX,
    PendingRetry,
    PendingSettlements,
)
from corgi.client.consume.result_batches import Result

RETRY = PendingRetry(attempt=1, delay_ms=0, reason="failed")


def pending_with(acks=(), retries=()):
    pending = PendingSettlements()
    pending.acks.update(dict.fromkeys(acks))
    pending.retries.update(dict.fromkeys(retries, RETRY))
    return pending


def add_result(pending, offset, size=1):
    fields = (None, bytes(size), (), 0)
    pending.acks[offset] = None
    pending.results[offset] = Result(topic=1, partition=0, fields=fields, group=1, batch_bytes_max=RESULTS_BYTES)


def confirm_next(pending):
    batch = pending.take()
    pending.answered()
    pending.finish(batch)
    return batch


def test_settlement_is_listed_until_it_is_answered():
    pending = pending_with(acks=[1, 2], retries=[3])
    pending.take()
    pending.acks[4] = None
    assert sorted(pending.offsets()) == [1, 2, 3, 4]
    assert pending.count == 4
    assert pending.answered() == {1, 2, 3}
    assert pending.offsets() == (4,)


def test_excess_entries_wait_for_the_next_request():
    pending = pending_with(acks=range(ENTRIES_MAX + 1))
    assert confirm_next(pending).acks == tuple(range(ENTRIES_MAX))
    assert confirm_next(pending).acks == (ENTRIES_MAX,)


def test_repeated_settlements_precede_newer_ones():
    pending = pending_with(acks=[5], retries=[6])
    failed = pending.take()
    pending.acks[1] = None
    pending.retries[2] = RETRY
    pending.answered()
    pending.send_again(failed.acks, failed.retries)
    batch = pending.take()
    assert batch.acks == (5, 1)
    assert list(batch.retries) == [6, 2]


def test_bisection_halves_requests_and_success_doubles_them():
    pending = pending_with(acks=range(5), retries=range(5, 8))
    for size in (8, 4, 2):
        batch = pending.take()
        assert len(pending.answered()) == size
        pending.bisect(batch)
    batches = [confirm_next(pending) for _ in range(4)]
    assert [[*batch.acks, *batch.retries] for batch in batches] == [[0], [1, 2], [3, 4, 5, 6], [7]]


def test_jobs_with_and_without_results_use_separate_requests():
    pending = pending_with(acks=[1])
    add_result(pending, 2)
    pending.acks[3] = None
    plain = confirm_next(pending)
    assert (plain.acks, plain.parts) == ((1, 3), ())
    with_result = confirm_next(pending)
    assert (with_result.acks, len(with_result.parts)) == ((2,), 1)
    assert not pending.results


def test_results_and_retries_alternate():
    pending = PendingSettlements()
    kinds = []
    for offset in range(4):
        add_result(pending, offset)
        pending.retries[100 + offset] = RETRY
        batch = confirm_next(pending)
        kinds.append((bool(batch.parts), bool(batch.retries)))
    assert kinds == [(True, False), (False, True)] * 2


def test_large_results_close_a_request():
    pending = PendingSettlements()
    for offset in range(3):
        add_result(pending, offset, RESULTS_BYTES // 2)
    assert confirm_next(pending).acks == (0, 1)
    assert list(pending.results) == [2]


def test_equal_tracebacks_count_once_towards_the_size_limit():
    pending = PendingSettlements()
    for offset, letter in enumerate("aaabc"):
        pending.retries[offset] = RETRY._replace(traceback=letter * (TEXT_BYTES_MAX // 2))
    assert list(confirm_next(pending).retries) == [0, 1, 2, 3]


def test_late_answer_keeps_the_result_of_a_redelivered_job():
    pending = PendingSettlements()
    add_result(pending, 1)
    stale = pending.take()
    pending.discard()
    add_result(pending, 1)
    pending.answered()
    pending.finish(stale)
    assert pending.take().parts


def test_discard_keeps_only_the_request_in_flight():
    pending = pending_with(acks=[1])
    pending.take()
    add_result(pending, 2)
    pending.retries[3] = RETRY
    pending.refused.add(4)
    assert sorted(pending.offsets()) == [1, 2, 3, 4]
    pending.discard()
    assert pending.offsets() == (1,)
    assert not pending.results


def test_long_reasons_close_a_request():
    pending = PendingSettlements()
    for offset in range(3):
        pending.retries[offset] = RETRY._replace(reason="x" * (TEXT_BYTES_MAX // 2))
    assert list(confirm_next(pending).retries) == [0, 1]
