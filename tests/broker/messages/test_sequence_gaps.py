"""For how long a node takes a sequence gap for its own fault."""

from corgi.base.batch import parse_header
from corgi.base.errors import NO_QUORUM, OUT_OF_ORDER_SEQUENCE, UNSETTLED
from corgi.base.records import encode_batch
from corgi.broker.messages.sequence_breaks import REPEATS_MAX, SequenceBreaks


def answer(gaps: SequenceBreaks, sequence: int, error: int = OUT_OF_ORDER_SEQUENCE) -> int:
    batch = encode_batch([(None, b"v", (), 1)], producer_id=7, producer_epoch=0, base_sequence=sequence)
    return gaps.answer("client", 16, 0, parse_header(batch), error)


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
