"""The cache of objects: its bound, the turns of its readers, and a failing store."""

import pytest

from corgi.base.errors import CorgiError
from corgi.base.objects import encode_object, object_slot
from corgi.broker.groups.object_cache import (
    AHEAD_OBJECTS,
    CACHED_OBJECTS,
    HELD_S,
    IDLE_S,
    KEPT_S,
    RETRY_S,
    WAITERS_MAX,
    ObjectCache,
)
from memory_cluster import TestClock

SLOTS = [object_slot(1, serial) for serial in range(1, 30)]


class World:
    def __init__(self):
        self.clock, self.pending, self.served = TestClock(), [], []
        self.cache = ObjectCache(self, self.clock, lambda _, slot: slot, print)

    def get(self, slot, done):
        self.pending.append((slot, done))

    def read(self, slot):
        return self.cache.read(0, slot, lambda _: self.served.append(slot))

    def answer(self):
        while self.pending:
            slot, done = self.pending.pop(0)
            done(encode_object(0, slot, 100, 0, b"chunk"))

    def wait(self, seconds):
        self.clock.time += seconds
        self.cache.advance(self.clock.time)


@pytest.fixture
def world():
    return World()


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
    assert crowded.clock.time - began == HELD_S


def test_reading_ahead_is_bounded_and_yields_to_waiting_readers(world):
    world.cache.ahead(0, SLOTS)
    assert [slot for slot, _ in world.pending] == SLOTS[:AHEAD_OBJECTS]
    for slot in SLOTS[: CACHED_OBJECTS + 1]:
        world.read(slot)
    world.answer()
    world.cache.ahead(0, SLOTS[20:])
    assert world.pending == []


def test_failed_download_is_retried_after_a_pause(world):
    world.read(SLOTS[0])
    world.pending.pop()[1](CorgiError("backup-store-failed", "no route"))
    world.wait(RETRY_S / 2)
    assert (world.pending, world.served, world.cache.problem) == ([], [], "no route")
    world.wait(RETRY_S / 2)
    world.answer()
    assert (world.served, world.cache.problem) == ([SLOTS[0]], "")


def test_waiting_readers_are_limited(world):
    assert [world.read(SLOTS[0]) for _ in range(WAITERS_MAX)] == [None] * WAITERS_MAX
    assert world.read(SLOTS[0]).code == "overloaded"


def test_memory_is_freed_when_nobody_reads(world):
    world.read(SLOTS[0])
    world.answer()
    assert world.cache.size
    world.wait(HELD_S + KEPT_S + 1)
    assert world.cache.size == 0
