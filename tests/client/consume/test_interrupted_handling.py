"""Loops over a subscription that end early, and attempts that end after they have added results."""

import asyncio
from contextlib import suppress

import pytest
from sdk_support import read

pytestmark = pytest.mark.long

VALUES = [b"0", b"1", b"2", b"3"]
KINDS = pytest.mark.parametrize("kind", ["stream", "events"])


async def fill(mq, kind="stream"):
    await mq.topics.create("t", kind=kind, partitions=1)
    await mq.publish_many("t", [("k", value) for value in VALUES])


@KINDS
async def test_next_subscription_continues_after_a_break_or_an_exception(mq, kind):
    await fill(mq, kind)
    seen = []
    for raises in (False, True, False, True):
        with suppress(KeyError):
            async with mq.subscribe("t", group="g") as messages:
                async for message in messages:
                    async with message:
                        seen.append(message.value)
                    if raises:
                        raise KeyError
                    break
    assert seen == VALUES


@pytest.mark.parametrize("in_batches", [False, True])
async def test_second_loop_continues_inside_the_batch_of_the_first(mq, in_batches):
    await fill(mq)
    async with mq.subscribe("t", start="earliest") as messages:
        first = await read(messages, 1)
        rest = await (anext(messages.batches()) if in_batches else read(messages, 3))
    assert [message.value for message in (*first, *rest)] == VALUES


@KINDS
async def test_only_an_acknowledged_attempt_stores_what_it_has_published(mq, kind):
    await mq.topics.create("t", kind=kind, partitions=1)
    await mq.topics.create("out", partitions=1)
    await mq.publish_many("t", [(ending, ending) for ending in ("raise", "retry", "reject", "timeout", "ack")])

    async def handle(message, tx):
        tx.publish("out", b"%s %d" % (message.value, message.attempt))
        match message.attempt == 1 and message.value:
            case b"raise":
                raise ValueError
            case b"retry":
                message.retry()
            case b"reject":
                message.reject("no")
            case b"timeout":
                await asyncio.sleep(9)
            case b"ack":
                message.ack()

    await mq.run(handle, "t", group="g", semantics="exactly_once", handler_timeout=3, until_idle=True)
    stored = [message.value async for message in mq.replay("out")]
    assert sorted(stored) == [b"ack 1", b"raise 2", b"retry 2", b"timeout 2"]
