"""Corners of the SDK, all at once on one cluster. Arguments select some by name. No line may say WRONG."""

import asyncio
import contextlib
import itertools
import sys
from datetime import UTC, datetime, timedelta

from rig import running

import corgi

ONCE = {"semantics": "exactly_once", "until_idle": True}


def check(name: str, got: object, right: object) -> None:
    print(f"ok    {name}" if got == right else f"WRONG {name}: {got}, not {right}", flush=True)


async def values(messages) -> list:
    return [message.value async for message in messages]


async def drain(mq, topic: str, **options) -> list:
    seen = []
    await mq.run(lambda message: seen.append(message.value), topic, **{"group": topic, "until_idle": True} | options)
    return seen


async def mixed_options(mq, t: str, kind: str) -> None:
    """Concurrent publishes of one key keep the order of their calls, also as the first use of a topic."""
    options = [{"dedup_id": 1}, {}, {"timeout": 20}, {"headers": {"a": b"b"}}]
    sent = [b"%d" % n + b" " * (200_000 * (n % 11 == 0)) for n in range(60)]
    calls = [
        mq.publish(t, value, key="k", **({"dedup_id": value[:2].decode()} if "dedup_id" in one else one))
        for value, one in zip(sent, itertools.cycle(options), strict=False)
    ]
    await asyncio.gather(*calls)
    await asyncio.sleep(1)
    check(t, list(map(int, await values(mq.replay(t)))), list(range(60)))


async def nowait_then_others(mq, t: str, kind: str) -> None:
    """A transaction or a batch follows messages that are still in flight."""
    await mq.topics.create(f"{t}2", partitions=4)
    for n in range(0, 60, 6):
        mq.publish_nowait(t, str(n), key="k")
        async with mq.atomic() as tx:
            tx.publish(t, str(n + 1), key="k")
            tx.publish(f"{t}2", "", key=str(n))
        mq.publish_nowait(t, str(n + 2), key="k")
        await mq.publish(t, str(n + 3), key="k", dedup_id=str(n))
        mq.publish_nowait(t, str(n + 4), key="k")
        await mq.publish_many(t, [("k", str(n + 5))])
    check(t, list(map(int, await values(mq.replay(t)))), list(range(60)))


async def reused_buffers(mq, t: str, kind: str) -> None:
    """The caller changes its buffer and its headers after each call."""
    buffer, headers = bytearray(b"0"), {}
    for n in b"012":
        buffer[0], headers["n"] = n, bytes([n])
        mq.publish_nowait(t, buffer, key="k", headers=headers)
    await mq.flush()
    async with mq.atomic() as tx:
        for n in b"345":
            buffer[0], headers["n"] = n, bytes([n])
            tx.publish(t, buffer, key="k", headers=headers)
    await mq.publish_many(
        t, (corgi.Message(key=b"k", value=buffer, headers=(("n", bytes(buffer)),)) for buffer[0] in b"678")
    )
    check(t, [m.value + m.header("n") async for m in mq.replay(t)], [b"%d%d" % (n, n) for n in range(9)])


async def failed_attempt(mq, t: str, kind: str) -> None:
    """Only the last attempt's results count, however the earlier ones end."""
    await mq.topics.create(f"{t}2", partitions=1)
    await mq.publish_many(t, [(how, how) for how in ("raise", "retry", "reject", "timeout", "ack")])
    tried = set()

    async def handle(message, tx):
        is_first = message.value not in tried
        tried.add(message.value)
        tx.publish(f"{t}2", message.value + (b" first" if is_first else b" second"))
        match is_first and message.value:
            case b"raise":
                raise ValueError
            case b"timeout":
                await asyncio.sleep(9)
            case b"retry" | b"reject" | b"ack":
                getattr(message, message.value.decode())(*["no"] * (message.value == b"reject"))

    await mq.run(handle, t, group=t, handler_timeout=3, **ONCE)
    check(
        t, sorted(await values(mq.replay(f"{t}2"))), [b"ack first", b"raise second", b"retry second", b"timeout second"]
    )


async def forwarded(mq, t: str, kind: str) -> None:
    """A handler returns its input with another topic and key."""
    await mq.topics.create(f"{t}2", kind="table", partitions=5)
    await mq.publish_many(t, [(f"k{n}", str(n)) for n in range(12)])
    await mq.run(lambda m: corgi.Message(topic=f"{t}2", key=b"sum", value=m.value), t, group=t, **ONCE)
    check(t, len({message.partition async for message in mq.replay(f"{t}2")}), 1)


async def rekeyed(mq, t: str, kind: str) -> None:
    """Results in a colocated table have another key than their input. A later publish replaces them."""
    await mq.topics.create(f"{t}2", kind="table", partitions=3, colocate_with=t)
    await mq.publish_many(t, [(f"k{n}", str(n)) for n in range(9)])
    await mq.run(lambda m: (f"{t}2", b"old", b"bidder" + m.value), t, group=t, **ONCE)
    await mq.publish_many(f"{t}2", [(f"bidder{n}", None) for n in range(9)])
    check(t, [await mq.get(f"{t}2", f"bidder{n}") for n in range(9)], [None] * 9)


async def by_time(mq, t: str, kind: str) -> None:
    """Timestamps are out of order, or all before the start."""
    now = datetime.now(UTC)
    for minutes in (5, 1, 9, 3, 7):
        await mq.publish(t, str(minutes), key="k", timestamp=now - timedelta(minutes=minutes))
    check(t, await values(mq.replay(t, now - timedelta(minutes=8), now - timedelta(minutes=2))), [b"5", b"3", b"7"])
    check(t + " group", await drain(mq, t, start=now), [])
    await mq.publish(t, "new", key="k")
    check(t + " later", await drain(mq, t, start=now), [b"new"])


async def latest_twice(mq, t: str, kind: str) -> None:
    """A group that starts at the end is stopped before its first message."""
    await mq.publish(t, "old", key="k")
    await drain(mq, t, start="latest")
    await mq.publish_many(t, [(f"k{n}", "new") for n in range(9)])
    check(t, await drain(mq, t, start="latest"), [b"new"] * 9)


async def partial_positions(mq, t: str, kind: str) -> None:
    """A reset names one partition, and a reset follows a trim."""
    receipts = await mq.publish_many(t, [(f"k{n}", str(n)) for n in range(12)])
    await drain(mq, t)
    await mq.groups.reset(t, t, {0: 1})
    check(t, len(await drain(mq, t)), sum(one.partition == 0 for one in receipts) - 1)
    await mq.topics.trim(t, before="latest")
    await mq.groups.reset(t, t, "earliest")
    await mq.publish(t, "new", key="k")
    check(t + " trimmed", await drain(mq, t), [b"new"])


async def recreated(mq, t: str, kind: str) -> None:
    """Another client deletes a topic and creates it with more partitions."""
    await mq.publish_many(t, [(f"k{n}", "old") for n in range(9)])
    await drain(mq, t)
    async with corgi.connect() as other:
        await other.topics.delete(t)
        await other.topics.create(t, kind=kind, partitions=5)
        theirs = await other.publish_many(t, [(f"k{n}", "new") for n in range(9)])
    check(t + " replayed", await values(mq.replay(t)), [b"new"] * 9)
    ours = await mq.publish_many(t, [(f"k{n}", "new") for n in range(9)])
    check(t, ([one.partition for one in ours], await drain(mq, t)), ([one.partition for one in theirs], [b"new"] * 18))


async def grown(mq, t: str, kind: str) -> None:
    """Another client adds partitions just before each way of reading."""
    if kind == "stream":
        await mq.publish(t, "0", key="k")
        async with corgi.connect() as other:

            async def grow(count: int) -> None:
                await other.topics.alter(t, partitions=count)
                await other.publish(t, str(count), partition=count - 1)

            await grow(4)
            check(t + " replay", len(await values(mq.replay(t))), 2)
            await grow(5)
            check(t + " run", len(await drain(mq, t)), 3)
            await grow(6)
            check(t + " search", len((await mq.search(t)).items), 4)
            await grow(7)
            await mq.groups.reset(t, t, "latest")
            check(t + " reset", await drain(mq, t), [])
            await grow(8)
            check(t + " offsets", len(await mq.topics.offsets(t, "latest")), 8)
            await grow(9)
            await mq.topics.trim(t, before="latest")
            check(t + " trim", await values(other.replay(t)), [])


async def watch(mq, t: str, kind: str) -> None:
    """A watcher follows a key through a tombstone, and an empty value is no tombstone."""
    if kind == "stream":
        await mq.topics.create(t := f"{t}2", kind="table", partitions=3)
    first = await mq.publish(t, b"", key="k")
    check(t + " empty", (await mq.get(t, "k")).value, b"")
    waiting = asyncio.create_task(mq.get(t, "k", after=first.offset, wait=20))
    await mq.publish(t, "b", key="k")
    check(t, (await waiting).value, b"b")
    await mq.topic(t, str).publish(None, key="k")
    check(t + " typed", await values(mq.topic(t, str).replay()), ["", "b", None])


async def leave_loop(mq, t: str, kind: str) -> None:
    """Each subscription handles one message and leaves, by a break or an exception."""
    await mq.publish_many(t, [("k", str(n)) for n in range(4)])
    seen = []
    for n in range(4):
        with contextlib.suppress(KeyError):
            async with mq.subscribe(t, group=t) as bids:
                async for message in bids:
                    async with message:
                        seen.append(int(message.value))
                    if n % 2:
                        raise KeyError
                    break
    check(t, seen, [0, 1, 2, 3])


async def names(mq, t: str, kind: str) -> None:
    """Each lot has had a topic, a consumer group and a named transaction."""
    for n in range(25):
        await mq.topics.create(f"{t}.{n}", kind=kind, partitions=1)
        async with mq.atomic(f"{t}.{n}") as tx:
            tx.publish(f"{t}.{n}", "bid", key="k")
        await drain(mq, f"{t}.{n}")
    check(t, len(await drain(mq, f"{t}.*", group=t)), 25)


async def attempt(corner, kind: str) -> None:
    topic = f"{corner.__name__}-{kind}"
    try:
        async with asyncio.timeout(100), corgi.connect() as mq:
            await mq.topics.create(topic, kind=kind, partitions=3)
            await corner(mq, topic, kind)
    except (corgi.CorgiError, TimeoutError, TypeError, AttributeError) as error:
        check(topic, repr(error), "no error")


async def main() -> None:
    corners = [mixed_options, nowait_then_others, reused_buffers, failed_attempt, forwarded, rekeyed, by_time]
    corners += [latest_twice, partial_positions, recreated, grown, watch, leave_loop, names]
    chosen = [one for one in corners if one.__name__ in sys.argv or not sys.argv[1:]]
    await asyncio.gather(*(attempt(one, kind) for one in chosen for kind in ("stream", "events")))


with running():
    asyncio.run(main())
