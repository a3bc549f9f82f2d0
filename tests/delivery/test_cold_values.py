"""Values from the disk: read once, bounded, in turn, and never for those who left."""

import pytest
from fake_logs import FakeDisk, FakeLog, Waiter

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.core.delivery import values as values_module
from corgi.core.delivery.values import Values

GROUP = GroupId(0)
SIZE = 1000


def cold_disk(count: int) -> FakeDisk:
    disk = FakeDisk()
    log = FakeLog(disk)
    for _ in range(count):
        disk.cold.add(log.append([SIZE - 24]))
    return disk


def get(values: Values, slot: int, waiter: Waiter, *, urgent: bool = False) -> object:
    return values.get(GROUP, Slot(slot), waiter, urgent=urgent)


def test_a_value_is_read_once_and_then_found_in_the_cache() -> None:
    disk = cold_disk(1)
    values = Values(disk.read, disk.length)
    first, second, late = Waiter(), Waiter(), Waiter()
    assert get(values, 1, first) is None
    assert get(values, 1, second) is None
    assert len(disk.reads) == 1
    disk.answer()
    assert (first.ready, second.ready) == (1, 1)
    for waiter in (first, second, late):
        assert get(values, 1, waiter) == disk.values[Slot(1)]
    assert not disk.reads
    assert not values._reads
    assert values.cached_bytes == SIZE


def test_reads_in_flight_are_bounded_and_readers_queue_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values_module, "COLD_BYTES_MAX", 2 * SIZE)
    disk = cold_disk(5)
    values = Values(disk.read, disk.length)
    waiters = [Waiter() for _ in range(6)]
    for slot in range(1, 5):
        assert get(values, slot, waiters[slot]) is None
    assert [slot for slot, _ in disk.reads] == [1, 2]
    assert get(values, 5, waiters[5], urgent=True) is None
    assert [slot for slot, _ in disk.reads] == [1, 2, 5], "the tail does not queue"
    disk.answer(0)
    assert waiters[3].ready == 0, "an arrived value takes room until it is taken"
    disk.answer(1)
    assert get(values, 5, waiters[5]) is not None
    assert get(values, 1, waiters[1]) is not None
    assert waiters[3].ready == 1
    assert waiters[4].ready == 0
    assert get(values, 3, waiters[3]) is None
    disk.answer(0)
    assert get(values, 2, waiters[2]) is not None
    assert waiters[4].ready == 1


def test_absent_admitted_reader_does_not_block_the_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values_module, "COLD_BYTES_MAX", SIZE)
    disk = cold_disk(3)
    values = Values(disk.read, disk.length)
    first, absent, last = Waiter(), Waiter(), Waiter()
    for slot, waiter in ((1, first), (2, absent), (3, last)):
        get(values, slot, waiter)
    disk.answer()
    get(values, 1, first)
    assert absent.ready == 1
    assert last.ready == 0
    values.admit()
    assert last.ready == 1


def test_departed_reader_is_not_called_and_holds_no_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values_module, "COLD_BYTES_MAX", SIZE)
    disk = cold_disk(3)
    values = Values(disk.read, disk.length)
    reading, queued, next_one = Waiter(), Waiter(), Waiter()
    get(values, 1, reading)
    get(values, 2, queued)
    get(values, 3, next_one)
    values.forget(queued)
    values.forget(reading)
    disk.answer()
    assert (reading.ready, queued.ready, next_one.ready) == (0, 0, 1)
    assert not values._reads
    get(values, 3, next_one)
    disk.answer()
    values.forget(next_one)
    assert not values._reads
    assert values._reading_bytes == 0


def test_the_cache_is_bounded_and_forgets_the_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values_module, "COLD_CACHE_BYTES", 3 * SIZE)
    disk = cold_disk(5)
    values = Values(disk.read, disk.length)
    for slot in range(1, 6):
        waiter = Waiter()
        get(values, slot, waiter)
        disk.answer()
        get(values, slot, waiter)
    assert values.cached_bytes == 3 * SIZE
    assert get(values, 5, Waiter()) is not None
    assert get(values, 1, Waiter()) is None


def test_error_reaches_all_waiters_and_is_not_cached() -> None:
    disk = cold_disk(1)
    values = Values(disk.read, disk.length)
    waiters = [Waiter(), Waiter()]
    for waiter in waiters:
        get(values, 1, waiter)
    _, done = disk.reads.pop()
    done(CorgiError("record-damaged"))
    for waiter in waiters:
        assert isinstance(get(values, 1, waiter), CorgiError)
    assert get(values, 1, waiters[0]) is None, "the next time the disk is asked again"


def test_read_ahead_is_bounded_and_resumes_when_consumed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values_module, "AHEAD_BYTES", 3 * SIZE)
    disk = cold_disk(10)
    values = Values(disk.read, disk.length)
    get(values, 1, Waiter())
    values.ahead(GROUP, [Slot(slot) for slot in range(2, 10)])
    assert [slot for slot, _ in disk.reads] == [1, 2, 3, 4]
    values.ahead(GROUP, [Slot(slot) for slot in range(3, 10)])
    assert len(disk.reads) == 4
    for _ in range(4):
        disk.answer()
    values.ahead(GROUP, [Slot(slot) for slot in range(5, 10)])
    assert [slot for slot, _ in disk.reads] == [5, 6, 7]


def test_unheld_read_takes_no_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values_module, "COLD_BYTES_MAX", SIZE)
    disk = cold_disk(3)
    values = Values(disk.read, disk.length)
    gone, other = Waiter(), Waiter()
    assert values.get(GROUP, Slot(1), gone, urgent=False, pinned=False) is None
    assert get(values, 2, other) is None
    disk.answer()
    assert (gone.ready, other.ready) == (1, 1)
    assert get(values, 2, other) is None
    assert [slot for slot, _ in disk.reads] == [2]
    assert values.get(GROUP, Slot(1), gone, urgent=False, pinned=False) == disk.values[Slot(1)], "it lies in the cache"


def test_read_error_is_kept_for_its_requester(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values_module, "COLD_BYTES_MAX", SIZE)
    disk = cold_disk(3)
    values = Values(disk.read, disk.length)
    waiter = Waiter()
    assert values.get(GROUP, Slot(1), waiter, urgent=False, pinned=False) is None
    lost = CorgiError("record-lost", "no node has it")
    values._arrived((GROUP, Slot(1)), lost)
    assert values.cached_bytes == 0
    assert values.get(GROUP, Slot(1), waiter, urgent=False, pinned=False) is lost
    assert not values._reads


def test_page_cache_reads_are_immediate_cached_and_limited_per_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values_module, "CACHED_READ_BYTES", SIZE)
    monkeypatch.setattr(values_module, "CACHED_TURN_BYTES", 4 * SIZE)
    disk, waiter = cold_disk(4), Waiter()
    values = Values(disk.read, disk.length, lambda _, slot: disk.values[slot])
    for slot in (1, 2, 1):
        assert get(values, slot, waiter) == disk.values[Slot(slot)]
    assert (values.cold_reads, values.cold_hits, values.cached_bytes) == (2, 1, 2 * SIZE)
    assert get(values, 3, waiter) is None
    assert len(disk.reads) == 1
    values.admit()
    assert get(values, 4, waiter) == disk.values[Slot(4)]
