"""The rules of timers with malformed records, rollbacks, and a release service that falls behind."""

import pytest
from state_values import TOPIC

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.origin_headers import named_timer_id
from corgi.base.records import encode_batch
from corgi.core.state.delays import timers as module
from corgi.core.state.delays.timer_history import Ended
from corgi.core.state.delays.timer_table import Timer
from corgi.core.state.delays.timers import ID_BYTES_MAX, Timers, encode_ended, encode_timer, timer_record

NOW_MS = 1_000
_, VALUE, _, _ = timer_record(b"a", 9_000, TOPIC, 0, b"", 0)


def store(timers: Timers, batch: bytes, level: levels.Level = levels.NEWEST) -> dict[bytes, Timer | None]:
    return timers.commit(timers.stage(batch, Offset(0), NOW_MS, level, NOW_MS))


def start(id_: bytes, after: bytes = b"") -> bytes:
    return encode_timer(id_, 9_000, TOPIC, 0, b"", 0, after)


@pytest.mark.parametrize(
    ("id_", "value"), [(None, VALUE), (b"", VALUE), (bytes(ID_BYTES_MAX + 1), VALUE), (b"a", VALUE[:-1])]
)
def test_malformed_timer_is_refused(id_: bytes | None, value: bytes) -> None:
    with pytest.raises(CorgiError, match="not a valid timer"):
        store(Timers(), encode_batch([(id_, value, (), 0)]))


def test_compressed_timer_is_refused() -> None:
    with pytest.raises(CorgiError, match="must not be compressed"):
        store(Timers(), encode_batch([(b"a", VALUE + bytes(1_000), (), 0)], codec="gzip"))


def test_shortest_and_longest_ids_are_accepted() -> None:
    timers = Timers()
    for size in (1, ID_BYTES_MAX):
        store(timers, start(bytes(size)))
    assert len(timers.by_id) == 2


def test_rollback_restores_an_ended_timer() -> None:
    timers = Timers()
    store(timers, start(b"a"))
    pending = timers.by_id.get(b"a")
    timers.roll_back(store(timers, encode_ended([b"a"], 0, cancelled=False)))
    assert timers.by_id.get(b"a") == pending
    assert b"a" not in timers.history


def test_overflow_of_added_timers_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "ADDED_MAX", 1)
    timers = Timers()
    for id_, renewed in ((b"a", False), (b"b", True)):
        store(timers, start(id_))
        assert (len(timers.added), timers.renewed) == (1, renewed)


def test_only_a_named_predecessor_is_checked() -> None:
    assert store(Timers(), encode_batch([(b"a", VALUE, (("other", b"x"), ("after", b"")), 0)]))


def test_batch_cannot_start_a_timer_twice() -> None:
    with pytest.raises(CorgiError, match="exists already"):
        store(Timers(), encode_batch([(b"a", VALUE, (), 0)] * 2))


def test_predecessor_is_checked_from_level_3_on() -> None:
    assert store(Timers(), start(b"b", after=b"a"), levels.Level(levels.ORDERED_TIMERS - 1))
    with pytest.raises(CorgiError, match="predecessor"):
        store(Timers(), start(b"b", after=b"a"), levels.ORDERED_TIMERS)


@pytest.mark.parametrize(("level", "remembered"), [(levels.DATA_RECORDS - 1, True), (levels.DATA_RECORDS, False)])
def test_timer_name_is_reusable_from_level_3_on(level: levels.Level, remembered: bool) -> None:
    timers, id_ = Timers(), named_timer_id(TOPIC, b"a")
    for batch in (start(id_), encode_ended([id_], 0, cancelled=True)):
        store(timers, batch, level)
    assert (id_ in timers.history) == remembered


def test_timer_can_end_above_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    timers = Timers()
    store(timers, start(b"a"))
    monkeypatch.setattr(module, "TIMERS_MAX", 0)
    assert store(timers, encode_ended([b"a"], 0, cancelled=True))


def test_new_timer_frees_expired_ids() -> None:
    timers = Timers()
    timers.history.add(b"expired", Ended(0, cancelled=False))
    timers.history.add(b"live", Ended(NOW_MS, cancelled=False))
    timers.history.expire(0)
    store(timers, start(b"a"))
    assert not timers.history.freeze().expired
