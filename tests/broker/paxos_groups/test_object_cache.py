"""The cache of objects: its bound, the turns of its readers, and a failing store."""

import pytest

from corgi.base.batches.objects import encode_object, object_slot
from corgi.base.errors import CorgiError
from corgi.broker.paxos_groups.object_cache import (
    AHEAD_OBJECTS,
    BACKOFF_MAX_S,
    BACKOFF_S,
    CACHED_OBJECTS,
    DOWNLOADS_MAX,
    IDLE_S,
    KEPT_S,
    PINNED_S,
    WAITERS_MAX,
    ObjectCache,
)
from memory_cluster import TestClock

SLOTS = [object_slot(1, serial) for serial in range(1, 30)]


def content_of(slot):
    return encode_object(0, slot, 100, 0, b"chunk")


class ObjectCacheFixture:
    """The store and the catalog of a cache."""

    def __init__(self):
        self.clock, self.pending, self.served, self.errors = TestClock(), [], [], []
        self.declared, self.reported = set(), []
        self.cache = ObjectCache(self, self.clock, len(content_of(SLOTS[0])))

    def place_of(self, _group, slot):
        return self, slot

    def is_declared_lost(self, _group, slot):
        return slot in self.declared

    def found_harm(self, _group, fault):
        self.reported.append(fault.harm)

    def get(self, slot, _span, done):
        self.pending.append((slot, done))

    def read(self, slot):
        def done(result):
            if isinstance(result, CorgiError):
                self.errors.append(result.code)
            else:
                self.served.append(slot)

        return self.cache.read(0, slot, done)

    def answer(self):
        while self.pending:
            slot, done = self.pending.pop(0)
            done(content_of(slot))

    def wait(self, seconds):
        self.clock.time += seconds
        self.cache.advance(self.clock.time)


@pytest.fixture
def world():
    return ObjectCacheFixture()


@pytest.fixture
def crowded(world):
    """The cache is full, and one more reader waits."""
    for slot in SLOTS[: CACHED_OBJECTS + 1]:
        world.read(slot)
    world.answer()
    assert world.served == SLOTS[:CACHED_OBJECTS]
    return world


def test_readers_of_one_object_share_its_download(world):
    world.read(SLOTS[0])
    world.read(SLOTS[0])
    world.answer()
    assert (world.served, world.cache.downloads) == ([SLOTS[0]] * 2, 1)
    assert world.read(SLOTS[0]).endswith(b"chunk")


def test_finished_object_makes_room_at_once(crowded):
    crowded.cache.passed(0, SLOTS[3])
    assert [slot for slot, _ in crowded.pending] == [SLOTS[CACHED_OBJECTS]]


def test_unused_object_makes_room_soon(crowded):
    assert crowded.cache.next_deadline() == crowded.clock.time + IDLE_S
    crowded.wait(IDLE_S)
    assert crowded.pending


def test_slow_readers_take_turns(crowded):
    began = crowded.clock.time
    while not crowded.pending:
        assert all(map(crowded.read, SLOTS[:CACHED_OBJECTS]))
        crowded.wait(IDLE_S / 2)
    assert crowded.clock.time - began == PINNED_S


def test_reading_ahead_is_bounded_and_yields_to_waiting_readers(world):
    world.cache.ahead(0, SLOTS)
    assert [slot for slot, _ in world.pending] == SLOTS[:AHEAD_OBJECTS]
    for slot in SLOTS[: CACHED_OBJECTS + 1]:
        world.read(slot)
    world.answer()
    world.cache.ahead(0, SLOTS[20:])
    assert world.pending == []


def test_failed_object_has_a_growing_backoff_that_delays_no_other(world):
    pauses = []
    world.read(SLOTS[0])
    for _ in range(6):
        world.pending.pop()[1](CorgiError("backup-store-failed", "no route"))
        world.read(SLOTS[0])
        pauses.append(world.cache.next_deadline() - world.clock.time)
        world.wait(pauses[-1])
    assert pauses == [BACKOFF_S, 1, 2, 4, BACKOFF_MAX_S, BACKOFF_MAX_S]
    world.pending.pop()[1](CorgiError("backup-store-failed", "no route"))
    world.read(SLOTS[0])
    world.read(SLOTS[1])
    world.answer()
    assert (world.served, set(world.errors), world.reported) == ([SLOTS[1]], {"object-unavailable"}, [])
    world.wait(BACKOFF_MAX_S)
    world.answer()
    assert (world.served, world.cache.troubles) == ([SLOTS[1], SLOTS[0]], {})


@pytest.mark.parametrize(
    ("answer", "declared", "code"),
    [
        (None, False, "object-unavailable"),
        (b"other bytes", False, "object-unavailable"),
        (CorgiError("backup-store-failed", "no route"), True, "object-unavailable"),
        (None, True, "record-lost"),
        (b"other bytes", True, "record-lost"),
    ],
)
def test_object_is_lost_only_if_it_is_declared_and_gone(world, answer, declared, code):
    world.declared = {SLOTS[0]} if declared else set()
    world.read(SLOTS[0])
    world.pending.pop()[1](answer)
    assert world.errors == [code]


def test_deleted_object_is_not_reported_as_missing(world):
    world.read(SLOTS[0])
    world.cache.dropped(0, SLOTS[0])
    world.pending.pop()[1](None)
    assert (world.errors, world.reported, world.cache.troubles) == (["offset-out-of-range"], [], {})


def test_downloads_are_limited(world):
    world.cache.bytes_max *= 100
    for slot in SLOTS:
        world.read(slot)
    assert len(world.pending) == DOWNLOADS_MAX
    world.wait(world.cache.next_deadline() - world.clock.time)
    assert len(world.pending) == len(SLOTS), "slow downloads make way"
    world.answer()
    assert world.served == SLOTS


def test_waiting_readers_are_limited(world):
    assert [world.read(SLOTS[0]) for _ in range(WAITERS_MAX)] == [None] * WAITERS_MAX
    assert world.read(SLOTS[0]).code == "overloaded"


def test_memory_is_freed_when_nobody_reads(world):
    world.read(SLOTS[0])
    world.answer()
    assert world.cache.size
    world.wait(PINNED_S + KEPT_S + 1)
    assert world.cache.size == 0
