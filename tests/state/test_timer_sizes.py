"""The sizes of pending timers, and of index ranges, as a topic's limit counts them."""

from corgi.base import levels
from corgi.base.ids import DELAY
from corgi.core.state.delays.timer_sizes import SCAN_STEP
from corgi.core.state.delays.timers import Timers, encode_ended, encode_split, encode_timer
from corgi.core.state.partitions.blocks import BLOCK_BATCHES
from corgi.core.state.partitions.index import PartitionLog

TOPIC = 100


class Delays:
    """The timers of a Paxos group with the index of its `__delay`."""

    def __init__(self):
        self.timers = Timers()
        self.log = PartitionLog(DELAY, 0)

    def append(self, batch):
        offset = self.log.append(self.log.count + 1, 0, len(batch), 1, 0, 1)
        return self.timers.commit(self.timers.stage(batch, offset, 0, levels.NEWEST, 0), len(batch))

    def start(self, id_, size):
        batch = encode_timer(id_, 1, TOPIC, 0, bytes(size), 0)
        self.append(batch)
        return len(batch)

    def end(self, id_):
        return self.append(encode_ended([id_], 0, cancelled=False))

    def size(self):
        sizes = self.timers.sizes_of(TOPIC)
        sizes.scan(self.log)
        return sizes.total


def test_timers_that_change_during_the_scan_count_once():
    delays = Delays()
    stored = {b"%012d" % number: 0 for number in range(SCAN_STEP + 100)}
    for number, id_ in enumerate(stored):
        stored[id_] = delays.start(id_, number % 50)
    assert 0.9 < delays.size() / sum(stored.values()) < 1.1
    assert not delays.timers.sizes_of(TOPIC).is_complete
    for id_ in (min(stored), max(stored)):
        delays.end(id_)
        del stored[id_]
    stored[b"new"] = delays.start(b"new", 5_000)
    assert delays.size() == sum(stored.values())


def test_split_timer_keeps_its_size_also_after_a_rollback():
    delays = Delays()
    size = delays.start(b"whole", 5_000) + delays.start(b"other", 10)
    assert delays.size() == size
    delays.append(encode_split([(b"whole", 3)], 0))
    assert delays.size() == size
    delays.timers.roll_back(delays.end(b"other"))
    assert delays.size() == size


def test_full_block_is_summed_once_until_it_is_cut():
    log = PartitionLog(TOPIC, 0)
    for slot in range(BLOCK_BATCHES - 1):
        log.append(slot, 0, 1, 1, 0, 1)
    mark = log.mark()
    for size in (10, 20):
        log.roll_back(mark)
        log.append(BLOCK_BATCHES, 0, size, 1, 0, 1)
        assert log.bytes_from(0, log.count) == BLOCK_BATCHES - 1 + size
    log.stored_ranges()[0].block.lengths[0] += 1
    assert log.bytes_from(0, log.count) == BLOCK_BATCHES - 1 + size
