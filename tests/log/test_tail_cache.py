"""The tail cache of recent values: it stays within its size limit and evicts the oldest values first."""

from hypothesis import given
from hypothesis import strategies as st

from corgi.base.ids import GroupId, Slot
from corgi.core.log.tail import ENTRY_BYTES, TailCache

GROUP = GroupId(1)


def test_the_oldest_value_leaves_first() -> None:
    cache = TailCache(3 * (100 + ENTRY_BYTES))
    for slot in range(1, 5):
        cache.put(GROUP, Slot(slot), bytes([slot]) * 100)
    assert cache.get(GROUP, Slot(1)) is None
    assert [cache.get(GROUP, Slot(slot)) for slot in (2, 3, 4)] == [bytes([slot]) * 100 for slot in (2, 3, 4)]


def test_groups_share_capacity_but_not_slots() -> None:
    cache = TailCache()
    cache.put(GroupId(1), Slot(1), b"one")
    cache.put(GroupId(2), Slot(1), b"two")
    assert cache.get(GroupId(1), Slot(1)) == b"one"
    assert cache.get(GroupId(2), Slot(1)) == b"two"
    cache.discard(GroupId(1), Slot(1))
    assert cache.get(GroupId(1), Slot(1)) is None
    assert len(cache) == 1


def test_oversized_value_evicts_its_predecessor_and_is_not_cached() -> None:
    cache = TailCache(1000)
    cache.put(GROUP, Slot(1), b"small")
    cache.put(GROUP, Slot(2), b"small")
    cache.put(GROUP, Slot(1), bytes(1000))
    assert cache.get(GROUP, Slot(1)) is None
    assert cache.get(GROUP, Slot(2)) == b"small"


def test_small_values_are_charged_their_overhead() -> None:
    cache = TailCache(1 << 20)
    for slot in range(100_000):
        cache.put(GROUP, Slot(slot), b"")
    assert len(cache) <= (1 << 20) // ENTRY_BYTES


@given(st.lists(st.tuples(st.booleans(), st.integers(1, 12), st.integers(0, 500))))
def test_the_count_of_bytes_is_true_and_bounded(acts: list[tuple[bool, int, int]]) -> None:
    cache, model = TailCache(2500), dict[int, int]()
    for is_put, slot, size in acts:
        model.pop(slot, None)
        if is_put:
            cache.put(GROUP, Slot(slot), bytes(size))
            model[slot] = size
            while sum(model.values()) + len(model) * ENTRY_BYTES > 2500:
                del model[next(iter(model))]
        else:
            cache.discard(GROUP, Slot(slot))
        held = {number: len(value) for number in range(1, 13) if (value := cache.get(GROUP, Slot(number))) is not None}
        assert held == model
        assert cache.cached_bytes == sum(model.values()) + len(model) * ENTRY_BYTES <= 2500


def test_shrunk_cache_stays_small_until_restored() -> None:
    cache, value = TailCache(24 * 2**20), bytes(2**20 - 300)

    def fill(first: int) -> int:
        for slot in range(first, first + 30):
            cache.put(GroupId(0), Slot(slot), value)
        return len(cache)

    assert fill(1) == 24
    for left in (16, 8, 2, 2):
        cache.shrink()
        assert (len(cache), cache.get(GroupId(0), Slot(30))) == (left, value)
    assert fill(31) == 2
    cache.restore()
    assert fill(61) == 24
