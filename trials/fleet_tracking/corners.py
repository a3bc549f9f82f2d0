"""Corners of the fleet's life. Arguments select some by name."""

import asyncio
import contextlib
import itertools
import logging
import sys
import time
import traceback
from collections import Counter
from datetime import UTC, datetime

from rig import Rig, running

import corgi

KEYS = [f"van-{number}" for number in range(20)]
ONCE = {"semantics": "exactly_once", "start": "earliest"}


async def drive(mq, topic: str, numbers: range) -> None:
    for number in numbers:
        await asyncio.gather(*(mq.publish(topic, b"%d" % number, key=key) for key in KEYS))


async def ledger(mq, topic: str) -> str:
    counts = Counter([(message.key, message.value) async for message in mq.replay(topic)])
    return f"{len(counts)} distinct, {counts.total() - len(counts)} repeated"


def copy_to(topic: str, stuck: bytes = b""):
    async def copy(message):
        if message.key == stuck:
            await asyncio.Event().wait()
        return corgi.Message(topic=topic, key=message.key, value=message.value)

    return copy


@contextlib.asynccontextmanager
async def worker(mq, handler, topic: str, **options):
    stop = asyncio.Event()
    task = asyncio.create_task(mq.run(handler, topic, group=topic, stop=stop, rebalance_timeout=1, **options))
    try:
        yield
    finally:
        stop.set()
        await task


async def totals(mq) -> None:
    """Each position adds one to the total that `mq.get` returns."""
    for kind, is_colocated, pause_s in itertools.product(("stream", "events"), (True, False), (0, 0.5)):
        name, rounds = f"totals-{kind}-{is_colocated}-{pause_s}", 4 if pause_s else 20
        await mq.topics.create(name, kind=kind, partitions=2)
        place = {"colocate_with": name} if is_colocated else {}
        await mq.topics.create(f"{name}.table", kind="table", partitions=2, **place)

        async def add(message, table=f"{name}.table"):
            stored = await mq.get(table, message.key)
            await asyncio.sleep(message.offset % 3 / 1000)
            return corgi.Message(topic=table, key=message.key, value=b"%d" % (int(stored.value if stored else 0) + 1))

        for _ in range(rounds if pause_s else 1):
            await drive(mq, name, range(1 if pause_s else rounds))
            await mq.run(add, name, group=name, until_idle=True, **ONCE)
            await asyncio.sleep(pause_s)
        total = sum([int((await mq.get(f"{name}.table", key)).value) for key in KEYS])
        print(f"{kind}, colocated {is_colocated}, backlog {not pause_s}: {total} of {rounds * len(KEYS)}")


async def reslice(mq) -> None:
    """A deploy changes the slices while one key is behind."""
    four, eight = {"sharing": "key", "slices": 4}, {"sharing": "key", "slices": 8}
    for number, (old, new) in enumerate([(four, four), (four, eight), ({}, four), (four, {})]):
        name = f"reslice-{number}"
        await mq.topics.create(name)
        await mq.topics.create(f"{name}.out")
        await drive(mq, name, range(5))
        async with worker(mq, copy_to(f"{name}.out", b"van-3"), name, **ONCE, **old):
            await asyncio.sleep(2)
        try:
            await mq.run(copy_to(f"{name}.out"), name, group=name, until_idle=True, **ONCE, **new)
        except corgi.CorgiError as error:
            print(error)
            await mq.run(copy_to(f"{name}.out"), name, group=name, until_idle=True, **ONCE, **old)
        options = {**ONCE, **new, "start": await mq.topics.offsets(name, "latest")}
        await drive(mq, name, range(5, 6))
        await mq.run(copy_to(f"{name}.out"), name, group=f"{name}.new", until_idle=True, **options)
        print(old, new, "of 120:", await ledger(mq, f"{name}.out"))


async def retention(mq) -> None:
    """Retention passes a stopped group with slices, of which one is behind."""
    await mq.topics.create("old")
    await mq.topics.create("old.out")
    await drive(mq, "old", range(5))
    async with worker(mq, copy_to("old.out", b"van-3"), "old", sharing="key", **ONCE):
        await asyncio.sleep(2)
    await drive(mq, "old", range(5, 10))
    await mq.topics.alter("old", retention_ms=1000)
    while (await mq.topics.offsets("old", "earliest"))[0] < 200:  # noqa: ASYNC110
        await asyncio.sleep(1)
    await mq.topics.alter("old", retention_ms=-1)
    print("lag of an empty topic:", (await mq.groups.describe("old")).lag, await mq.lateness("old"))
    await mq.publish("old", b"new", key="van-3")
    await mq.run(copy_to("old.out"), "old", group="old", sharing="key", until_idle=True, **ONCE)
    print("of 96:", await ledger(mq, "old.out"), "lag", (await mq.groups.describe("old")).lag)


async def reset(mq) -> None:
    """A running group with slices is reset to a time, in a topic of exactly-once results."""
    for name in ("raw", "timed", "timed.out"):
        await mq.topics.create(name, partitions=2)
    sliced = {"sharing": "key", **ONCE}
    async with (
        worker(mq, copy_to("timed"), "raw", **ONCE),
        worker(mq, copy_to("timed.out"), "timed", **sliced),
        worker(mq, copy_to("timed.out"), "timed", **sliced),
    ):
        await drive(mq, "raw", range(5))
        await asyncio.sleep(4)
        noon = datetime.now(UTC)
        await drive(mq, "raw", range(5, 8))
        await asyncio.sleep(3)
        await mq.groups.reset("timed", "timed", noon)
        await asyncio.sleep(5)
        print("160 and 60:", await ledger(mq, "timed.out"), "lag", (await mq.groups.describe("timed")).lag)
        await mq.groups.reset("timed", "timed", datetime(2100, 1, 1, tzinfo=UTC))
        await drive(mq, "raw", range(8, 9))
        await asyncio.sleep(4)
        print("180 and 60:", await ledger(mq, "timed.out"), "lag", (await mq.groups.describe("timed")).lag)


async def clocks(mq) -> None:
    """Compaction keeps timestamps that are out of order, and a group reads across its gaps."""
    await mq.topics.create("clocks", kind="table", min_cleanable_dirty_ratio=0.01, max_compaction_lag_ms=500)
    now, sent = int(time.time() * 1000), []
    for turn in range(30):
        batch = [(f"van-{n * 7 % (40 - turn)}", now - (n * 7919 + turn * 104729) % 10**6) for n in range(30)]
        await asyncio.gather(*[mq.publish("clocks", b"%d" % at, key=key, timestamp=at) for key, at in batch])
        sent += batch
    while (await mq.topics.describe("clocks")).partitions[0].compacted_to < 800:  # noqa: ASYNC110
        await asyncio.sleep(1)
    left = [message async for message in mq.replay("clocks")]
    print(len(left), "left; table right:", {m.key.decode(): int(m.value) for m in left} == dict(sent))
    print("changed timestamps:", sum(m.timestamp != int(m.value) for m in left), left[0].timestamp)
    found = [((await mq.topics.offsets("clocks", int(m.value)))[0], m) for m in left]
    print("lookups that skip their message:", sum(offset > m.offset for offset, m in found))
    done = await mq.run(lambda _: None, "clocks", group="clocks", sharing="key", until_idle=True)
    print("handled", done.handled, "lag", (await mq.groups.describe("clocks")).lag)


async def names(mq) -> None:
    """Each dashboard has had a group of its own."""
    await mq.topics.create("names", partitions=2)
    await drive(mq, "names", range(1))
    for turn in range(15):
        options = {"sharing": "key", "until_idle": True}
        await asyncio.gather(*(mq.run(lambda _: None, "names", group=f"n-{turn}-{n}", **options) for n in range(20)))
    await asyncio.sleep(3)
    idle = [name for name in await mq.groups.idle("1s") if "n-" in str(name)]
    print("idle of 300:", len(idle))
    await mq.groups.delete("n-0-0", if_idle_for="1s")
    print("a reused name handles 20:", (await mq.run(lambda _: None, "names", group="n-0-0", until_idle=True)).handled)


async def main(rig: Rig) -> None:
    for corner in (totals, reslice, retention, reset, clocks, names):
        if corner.__name__ in sys.argv or len(sys.argv) == 1:
            print("==", corner.__name__, time.strftime("%X"))
            try:
                async with rig.connect() as mq, asyncio.timeout(90):
                    await corner(mq)
            except corgi.CorgiError, TimeoutError:
                traceback.print_exc()


if __name__ == "__main__":
    logging.basicConfig()
    with running() as cluster:
        asyncio.run(main(cluster))
