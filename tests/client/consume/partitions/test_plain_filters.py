"""Consumer groups' filters on plain topics, which the SDK applies."""

import asyncio

import pytest

import corgi


async def publish(mq: corgi.Corgi, *kinds: bytes) -> None:
    for kind in kinds:
        await mq.publish("log", kind, key=kind, headers={"type": kind})


async def consume(mq: corgi.Corgi, **options) -> list[bytes]:
    values: list[bytes] = []

    async def handle(message: corgi.Message[bytes]) -> None:
        values.append(message.value)

    stop = asyncio.Event()
    asyncio.get_running_loop().call_later(3, stop.set)
    await mq.run(handle, "log", group="mail", start="earliest", stop=stop, **options)
    return values


@pytest.fixture(autouse=True)
def _filtered_topic(mq, virtual_cluster) -> None:
    virtual_cluster.run(mq.topics.create("log"))
    virtual_cluster.run(mq.groups.set_filter("mail", "log", {"type": "paid"}))


@pytest.mark.parametrize("semantics", ["at_least_once", "at_most_once", "exactly_once"])
async def test_a_worker_gets_matches_and_commits_past_the_rest(mq, semantics):
    await publish(mq, b"new", b"paid", b"new", b"paid", b"new")
    assert await consume(mq, semantics=semantics) == [b"paid", b"paid"]
    assert (await mq.groups.describe("mail")).lag == 0
    traces = [(await mq.trace("log", at=(0, offset)))[0] for offset in (1, 2)]
    assert [trace.events[-1].kind for trace in traces] == ["done", "passed"]


async def test_an_idle_consumer_commits_although_nothing_matches(mq):
    async with mq.subscribe("log", group="mail", start="earliest") as messages:
        waiting = asyncio.ensure_future(anext(aiter(messages)))
        await publish(mq, b"new", b"new")
        await asyncio.sleep(10)
        assert (await mq.groups.describe("mail")).units[0].checkpoint == 2
        await mq.groups.set_filter("mail", "log", {"type": "new"})
        await publish(mq, b"new")
        assert (await waiting).offset == 2
        await mq.groups.remove_filter("mail", "log")
        await publish(mq, b"old")
        assert (await anext(aiter(messages))).value == b"old"


async def test_values_that_are_left_out_are_not_decoded(mq):
    await mq.publish("log", b"not JSON", headers={"type": b"new"})
    await mq.publish("log", b"7", headers={"type": b"paid"})
    async with mq.topic("log", int).subscribe(group="mail", start="earliest") as messages:
        assert (await anext(aiter(messages))).value == 7
    assert [letter async for letter in mq.dead_letters("log", group="mail").unresolved()] == []


async def test_a_reader_without_the_group_gets_everything(mq):
    await publish(mq, b"new", b"paid")
    assert [message.value async for message in mq.replay("log")] == [b"new", b"paid"]


async def test_a_group_that_has_only_a_filter_can_be_deleted(mq):
    await mq.groups.delete("mail")
    assert await mq.groups.get_filter("mail", "log") is None


async def test_a_compacted_topic_is_filtered_by_the_records_that_remain(mq):
    await mq.topics.alter("log", cleanup="compact", max_compaction_lag_ms=1)
    for key, kind in (("a", b"paid"), ("b", b"paid"), ("a", b"new"), ("c", b"new")):
        await mq.publish("log", key, key=key, headers={"type": kind})
    await asyncio.sleep(60)
    assert await consume(mq) == [b"b"]
    assert (await mq.groups.describe("mail")).lag == 0


async def test_a_retry_does_not_meet_the_filter_again(mq):
    attempts = []

    async def fail_once(message: corgi.Delivered[bytes]) -> None:
        attempts.append(message.attempt)
        if message.attempt == 1:
            await mq.groups.set_filter("mail", "log", {"type": "other"})
            raise ValueError("not yet")
        stop.set()

    stop = asyncio.Event()
    await publish(mq, b"paid")
    await mq.run(fail_once, "log", group="mail", start="earliest", stop=stop)
    assert attempts == [1, 2]
