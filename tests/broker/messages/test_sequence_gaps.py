"""For how long a node takes a sequence gap for its own fault."""

import pytest

from corgi.base.batches.batch import BatchHeader, parse_header
from corgi.base.errors import NO_QUORUM, OUT_OF_ORDER_SEQUENCE, UNSETTLED, CorgiError
from corgi.base.records import encode_batch
from corgi.broker.messages.sequence_breaks import REPEATS_MAX, SequenceBreaks


def header_of(sequence: int) -> BatchHeader:
    return parse_header(encode_batch([(None, b"v", (), 1)], producer_id=7, producer_epoch=0, base_sequence=sequence))


def answer(gaps: SequenceBreaks, sequence: int, error: int = OUT_OF_ORDER_SEQUENCE) -> int:
    return gaps.answer("client", 16, 0, header_of(sequence), error)


def test_gap_stays_retryable_while_the_client_retries_in_order() -> None:
    gaps = SequenceBreaks()
    for _ in range(3 * REPEATS_MAX):
        assert answer(gaps, 0, NO_QUORUM) == NO_QUORUM
        assert [answer(gaps, sequence) for sequence in range(1, 10)] == [UNSETTLED] * 9


def test_gap_is_reported_to_a_client_that_no_longer_has_the_refused_batch() -> None:
    gaps = SequenceBreaks()
    answer(gaps, 0, NO_QUORUM)
    assert [answer(gaps, 2) for _ in range(REPEATS_MAX + 1)] == [*[UNSETTLED] * REPEATS_MAX, OUT_OF_ORDER_SEQUENCE]
    assert not gaps


def test_gap_is_reported_to_a_client_that_has_moved_on_to_later_batches() -> None:
    gaps = SequenceBreaks()
    answer(gaps, 0, NO_QUORUM)
    assert answer(gaps, 1) == UNSETTLED
    assert [answer(gaps, 5) for _ in range(REPEATS_MAX + 1)][-1] == OUT_OF_ORDER_SEQUENCE


def test_first_batch_stops_waiting_for_one_that_the_client_no_longer_has() -> None:
    gaps = SequenceBreaks()
    answer(gaps, 0, NO_QUORUM)
    for _ in range(REPEATS_MAX):
        for sequence in (5, 6):
            with pytest.raises(CorgiError, match="not stored yet"):
                gaps.begin("client", 16, 0, header_of(sequence))
            answer(gaps, sequence, UNSETTLED)
    gaps.begin("client", 16, 0, header_of(5))
    assert gaps.first == {(16, 0, 7): 5}
