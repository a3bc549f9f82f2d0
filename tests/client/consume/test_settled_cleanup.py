"""``cleanup=settled`` through the SDK: workers, stuck messages, groups that are declared late, and resets."""

import asyncio

import corgi
from waiting import eventually


async def test_cleanup_empties_the_log_and_groups_see_unsettled_messages(virtual_cluster, name: str) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        first, late = f"{name}, first", f"{name}-late"
        await mq.topics.create(name, queues=True, cleanup="settled", cleanup_groups=[first])
        for chunk in range(3):
            keys = ["stuck" if chunk == 0 and number in (4, 7) else f"key-{number}" for number in range(10)]
            (await mq.publish_many(name, [(key, b"%d%d" % (chunk, n)) for n, key in enumerate(keys)])).raise_first()

        async def handle(group: str, count: int, *, skip_stuck: bool = False) -> list[int]:
            """Return the offsets of ``count`` acknowledged messages."""
            offsets, stop = list[int](), asyncio.Event()

            async def handler(message: corgi.Delivered[bytes]) -> None:
                assert int(message.value or b"") == message.offset
                if skip_stuck and message.key == b"stuck":
                    message.retry(after="1h")
                    return
                offsets.append(message.offset)
                if len(offsets) == count:
                    stop.set()

            await mq.run(handler, name, group=group, start="earliest", stop=stop)
            return sorted(offsets)

        async def wait_until_start(offset: int) -> None:

            async def has_start() -> bool:
                return await mq.topics.offsets(name, "earliest") == {0: offset}

            await eventually(has_start)

        async def wait_until_stored(expected: list[int]) -> None:

            async def is_stored() -> bool:
                return [message.offset async for message in mq.replay(name)] == expected

            await eventually(is_stored)

        await handle(first, 28, skip_stuck=True)
        left = [4, 7, *range(20, 30)]  # the newest batch is not rewritten
        await wait_until_start(4)  # a replay fails if the log start overtakes it
        await wait_until_stored(left)
        await mq.topics.alter(name, cleanup_groups=[first, late])
        await mq.groups.reset(first, name, "earliest")
        assert await handle(first, len(left)) == left
        assert await handle(late, len(left)) == left
        await wait_until_start(30)


async def test_inspection_passes_over_removed_messages(mq: corgi.Corgi, name: str) -> None:
    """The key index still lists them, and another consumer group has not settled them."""
    await mq.topics.create(name, partitions=1, queues=True, cleanup="settled", cleanup_groups=["app"])
    await mq.publish(name, b"keeps the log start at 0", key="first")
    await mq.publish_many(name, [("user", b"")] * 1_200 + [("emptied", b"")])
    await mq.publish_many(name, [("user", b"")] * 3)
    await mq.queues.purge(name, "user", group="app", until=1_200)
    await mq.queues.purge(name, "emptied", group="app")

    async def removed() -> bool:
        return len([message async for message in mq.replay(name)]) == 4

    await eventually(removed)
    assert [one.offset for one in await mq.queues.peek(name, "user", group="other", limit=2)] == [1_202, 1_203]
    assert (await mq.queues.describe(name, "user", group="other")).length == 3
    listed, page = await mq.queues.list(name, group="other"), await mq.queues.page(name, group="other")
    assert (listed.total, [(one.key, one.length) for one in listed.longest]) == (2, [(b"user", 3), (b"first", 1)])
    assert {one.key: one.length for one in page.items} == {b"user": 3, b"first": 1}
