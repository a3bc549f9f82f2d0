"""Dead letters for the declared consumer groups of a topic, before their first worker."""

import asyncio

import pytest

import corgi
from results_support import GROUP, TOPIC, connected, failure_of

pytestmark = pytest.mark.long

PROTECTED = {"queue_dead_letters": True, "queue_dead_letters_before_start": True}
DECLARED = {"results": {}, "cleanup": {"results": None, "cleanup": "settled", "cleanup_groups": [GROUP]}}
CHECKS_S = 30  # in virtual time


async def letters_of(mq):
    return sorted([letter.value async for letter in mq.dead_letters(TOPIC, group=GROUP).unresolved()])


async def handled_from(mq, start):
    handled = []

    async def handle(message):
        handled.append(message.value)

    await mq.run(handle, TOPIC, group=GROUP, start=start, until_idle=True)
    return handled


@pytest.mark.parametrize("declared", DECLARED)
async def test_retention_waits_for_the_letters_of_a_declared_group(virtual_cluster, declared):
    mq = await connected(virtual_cluster, partitions=2, retention_ms=2_000, **PROTECTED, **DECLARED[declared])
    for partition in range(2):
        await mq.publish(TOPIC, b"%d" % partition, partition=partition)
    await asyncio.sleep(CHECKS_S)
    assert await letters_of(mq) == [b"0", b"1"]
    assert await mq.topics.offsets(TOPIC, "earliest") == {0: 1, 1: 1}


async def test_setting_protects_messages_that_are_overdue_at_once(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"old")
    await asyncio.sleep(5)
    await mq.topics.alter(TOPIC, retention_ms=1, **PROTECTED)
    assert (await failure_of(job)).state == "dead"
    assert await letters_of(mq) == [b"old"]


@pytest.mark.parametrize(("start", "expected"), [("earliest", [b"new"]), ("latest", [])])
async def test_first_worker_still_chooses_the_start(virtual_cluster, start, expected):
    mq = await connected(virtual_cluster, retention_ms=60_000, **PROTECTED)
    await mq.publish(TOPIC, b"old")
    await asyncio.sleep(60 + CHECKS_S)
    await mq.publish(TOPIC, b"new")
    assert await handled_from(mq, start) == expected
    await asyncio.sleep(60 + CHECKS_S)
    assert await letters_of(mq) == [b"old"]


@pytest.mark.parametrize("limit", ["retention_ms", "queue_age_ms"])
async def test_group_that_reads_by_offset_gets_no_letters(virtual_cluster, limit):
    mq = await connected(virtual_cluster, partitions=1, **{limit: 20_000}, **PROTECTED, **DECLARED["cleanup"])
    await mq.publish(TOPIC, b"handled")
    await asyncio.sleep(5)  # the leader creates the settled set
    async with mq.subscribe(TOPIC, group=GROUP, start="earliest") as subscription:
        (await anext(subscription)).ack()
    await asyncio.sleep(20 + CHECKS_S)
    assert await letters_of(mq) == []
    assert await mq.topics.offsets(TOPIC, "earliest") == {0: 1 if limit == "retention_ms" else 0}


@pytest.mark.parametrize(
    ("settings", "warns"),
    [
        ({"queue_dead_letters": True}, True),
        ({"queues": True, "queue_dead_letters": True}, False),
        ({"queues": True, **PROTECTED}, True),
        ({"queues": True, "results": "1h", "queue_dead_letters_before_start": True}, True),
        ({"queues": True, "results": "1h", **PROTECTED}, False),
    ],
)
async def test_setting_without_effect_logs_a_warning(virtual_cluster, caplog, settings, warns):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create(TOPIC, **settings)
    await mq.topics.alter(TOPIC, retention_ms=60_000)
    await mq.topics.alter(TOPIC, queue_dead_letters=settings.get("queue_dead_letters"))
    assert caplog.text.count("has no effect") == 2 * warns
