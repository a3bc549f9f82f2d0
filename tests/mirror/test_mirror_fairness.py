"""Every partition of a lane gets its turn, whatever the others do."""

import asyncio
from types import SimpleNamespace

import pytest

from corgi.base.batches.batch import PREFIX_BYTES, patched_prefix
from corgi.base.errors import CorgiError
from corgi.base.records import encode_batch
from corgi.mirror.copier import Copier
from corgi.mirror.pace import Pace, monotonic
from corgi.mirror.partition import Partition
from corgi.mirror.source import Bounds, Fetched, Leader, SourceTopic

BATCH = encode_batch([(None, b"value", (), 1)])
ROUNDS = 12


class OneBatchSource:
    """Answers for the first ``limit`` partitions. The first with data gets a batch, and the others part of one."""

    def __init__(self, kinds, limit):
        self.kinds, self.limit = kinds, limit
        self.rounds = 0
        self.done = asyncio.Event()

    async def fetch(self, _lane, positions, _bytes_max, _wait_s):
        await asyncio.sleep(0.002)
        self.rounds += 1
        if self.rounds == ROUNDS:
            self.done.set()
            await asyncio.Event().wait()
        found, full = {}, False
        for one in positions[: self.limit]:
            kind = self.kinds[one.partition]
            batch = patched_prefix(one.offset, len(BATCH), 0) + BATCH[PREFIX_BYTES:]
            if kind == "idle":
                found[one.place] = Fetched(Bounds(0, 0, 0))
                continue
            batch = batch[:-1] + b"?" if kind == "damaged" else batch
            found[one.place], full = Fetched(Bounds(0, 1000, 1000), batch[:30] if full else batch), True
        return found


class WillingTarget:
    async def write(self, writes):
        return [None] * len(writes)

    async def describe(self, _partitions):
        return {}


async def test_failed_writes_back_off_until_one_is_stored():
    errors = [CorgiError("disk-full")] * 6 + [None, CorgiError("disk-full")]

    async def write(writes):
        return [errors.pop(0) if one.data else None for one in writes]

    topic = SourceTopic("t", "", "", (Leader(0, 0),))
    one = Partition(topic, SimpleNamespace(topic=16, groups=(0,), config={}), 0)
    copier = Copier(None, SimpleNamespace(write=write), Pace(retry_s=3600), lambda _: None)
    pauses = []
    while errors:
        one.end, one.retry_at = 0, monotonic()
        batch = patched_prefix(0, len(BATCH), 0) + BATCH[PREFIX_BYTES:]
        await copier.write([(one, write) for write in one.fetched(Fetched(Bounds(0, 1, 1), batch), 0, 0)])
        pauses.append(round((one.retry_at - monotonic()) / 3600))
    assert pauses == [1, 2, 4, 8, 16, 16, 0, 1]


@pytest.mark.parametrize(
    ("kinds", "limit"),
    [
        (["busy", "idle", "busy", "busy"], 4),
        (["damaged", "busy", "busy"], 3),
        (["idle", "idle", "idle", "idle", "busy"], 2),
        (["busy", "busy", "busy", "busy", "busy"], 2),
    ],
)
async def test_no_partition_starves(kinds, limit):
    source, topic = OneBatchSource(kinds, limit), SourceTopic("t", "", "", (Leader(0, 0),) * len(kinds))
    info = SimpleNamespace(topic=16, groups=(0,) * len(kinds), config={})
    copier = Copier(source, WillingTarget(), Pace(linger_s=0), print)
    copier.lanes = {0: [Partition(topic, info, number) for number in range(len(kinds))]}
    for one in copier.lanes[0]:
        one.end = one.verified = 0
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(copier.run(0))
        await source.done.wait()
        task.cancel()
    assert all(one.end >= 2 for one, kind in zip(copier.lanes[0], kinds, strict=True) if kind == "busy")
