"""Hot queue detection: the queues with the most recent messages are found among any number, ignoring old messages."""

import random
from collections import Counter

from corgi.base.ids import Offset, TopicId
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.memory_files import MemoryFiles
from corgi.broker.queues.top import KEPT, RECENT, WINDOW_S, Frequent, Heat
from corgi.core.state.partitions.index import PartitionLog


class Partition:
    """A partition whose queues are named by numbers."""

    def __init__(self, *names: int) -> None:
        self.index = KeyIndex(PartitionLog(TopicId(20), 0), MemoryFiles(lambda _: None), 0)
        self.publish(*names)
        self.heat = Heat(self.index, self.index.tail.end, 0.0)

    def publish(self, *names: int) -> None:
        tail = self.index.tail
        tail.add(range(tail.end, tail.end + len(names)), names)
        tail.end = self.index.log.end = Offset(tail.end + len(names))

    def look(self, now: float) -> list[tuple[int, int]]:
        self.heat.update(now, random.Random(int(now * 10)).random)
        return self.heat.hottest(3)


def test_frequency_counts_have_bounded_error_and_size() -> None:
    chance, frequent, exact = random.Random(1), Frequent(), Counter[int]()
    for _ in range(200):
        names = [int(chance.paretovariate(0.5)) % 1_000_000 for _ in range(1_000)]
        frequent.add(names)
        exact.update(names)
        assert len(frequent.counts) <= 2 * KEPT
    assert len(exact) > 10 * KEPT
    assert [name for name, _ in frequent.counts.most_common(5)] == [name for name, _ in exact.most_common(5)]
    for name, count in exact.most_common(100):
        assert count - exact.total() / KEPT <= frequent.counts[name] <= count


def test_only_recent_messages_count() -> None:
    partition = Partition(7, 7, 7, 7)
    assert partition.look(0.1) == [], "messages from before tracking began do not count"
    partition.publish(1, 2, 1)
    assert partition.look(1.0) == [(1, 2), (2, 1)]
    partition.publish(2, 2)
    assert partition.look(WINDOW_S) == [(2, 3), (1, 2)]
    assert partition.heat.over_s(WINDOW_S) == WINDOW_S
    assert partition.look(2 * WINDOW_S) == [(2, 2)]
    assert (partition.heat.total, partition.heat.total_before) == (0, 2)
    assert partition.look(3 * WINDOW_S) == []


def test_newest_offset_of_each_queue_is_found() -> None:
    partition = Partition(1, 1)
    partition.publish(5, 6, 5)
    partition.look(0.1)
    assert partition.heat.newest([5, 6, 1]) == {5: 4, 6: 3, 1: 1}
    partition.publish(*[8] * RECENT)
    partition.look(0.2)
    assert partition.heat.newest([5, 8]) == {8: 4 + RECENT}


def test_heavy_traffic_is_estimated_by_sampling() -> None:
    partition = Partition()
    for look in range(9):
        partition.publish(*[1, 2, 1, 3] * 1_000, *range(1_000, 5_000))
        found = partition.look(look * 0.5)
    assert [name for name, _ in found][:1] == [1]
    assert abs(found[0][1] / 18_000 - 1) < 0.1
    assert partition.heat.total == 9 * 8_000


def test_a_burst_is_counted_whole_although_it_is_sampled() -> None:
    partition = Partition()
    partition.publish(1, 2)
    partition.look(0.1)
    partition.publish(*[3] * 70_000, 4, 5)
    partition.look(0.2)
    assert partition.heat.newest([2, 4, 5]) == {4: 70_002, 5: 70_003}
    assert partition.heat.total == 70_004
