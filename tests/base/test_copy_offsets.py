"""The limits of the record that lists the copies of a job."""

from corgi.base.jobs.job_results import COPIES_MAX, RECENT_COPIES, decode_offsets, encode_offsets


def test_only_the_newest_stored_copies_are_recorded():
    recorded = decode_offsets(encode_offsets(range(COPIES_MAX + 1), log_start=0))
    assert sorted(recorded) == list(range(1, COPIES_MAX + 1))


def test_recent_copies_stay_recorded_after_their_deletion():
    recorded = decode_offsets(encode_offsets(range(RECENT_COPIES + 1), log_start=RECENT_COPIES + 1))
    assert sorted(recorded) == list(range(1, RECENT_COPIES + 1))
