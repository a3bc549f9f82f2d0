"""SDKs before 0.9.0, which place every key by murmur2, on topics with another partitioner."""

import asyncio
import json
import os
import sys
from asyncio.subprocess import PIPE

import pytest

from server.release_sources import RELEASES, source_of

pytestmark = [pytest.mark.long, pytest.mark.integration("git-history")]

OLDER = [name for name, (_, level) in RELEASES.items() if level < 9]
PROGRAM = """
import asyncio, json, sys
import corgi

async def main(servers, other, table, jobs):
    async def atomic(topic):
        async with mq.atomic() as transaction:
            transaction.publish(topic, b"old", key="ada")

    async def read_queue(topic):
        async with mq.queue(topic, "ada", group="reader") as queue:
            await anext(queue)

    async def beside_another_topic(topic):
        beside = mq.publish(other, b"old", key="ada")
        refused, stored = await asyncio.gather(mq.publish(topic, b"old", key="ada"), beside, return_exceptions=True)
        assert not isinstance(stored, Exception), stored
        raise refused

    calls = {
        "publish": beside_another_topic,
        "atomic": atomic,
        "prepare": lambda topic: mq.prepare(topic, b"old", key="ada", producer="shop"),
        "delay": lambda topic: mq.publish(topic, b"old", key="ada", delay="1h"),
        "dedup_id": lambda topic: mq.publish(topic, b"old", key="ada", dedup_id="a"),
        "schedule": lambda topic: mq.schedules.put("s", topic, b"old", key="ada", cron="0 0 * * *"),
        "get": lambda topic: mq.get(topic, "ada"),
        "trace": lambda topic: mq.trace(topic, key="ada"),
    }
    for_queues = {
        "queue": read_queue,
        "peek": lambda topic: mq.queues.peek(topic, "ada", group="reader"),
        "purge": lambda topic: mq.queues.purge(topic, "ada", group="reader"),
        "pause": lambda topic: mq.queues.pause(topic, key="ada", group="reader"),
    }
    outcomes = {}
    async with corgi.connect(servers) as mq:
        for topic, tried in ((table, calls), (jobs, calls | for_queues)):
            for name, call in tried.items():
                try:
                    outcomes[f"{name} {topic}"] = repr(await call(topic))
                except (AttributeError, TypeError):
                    pass  # this release lacks the call
                except corgi.CorgiError as error:
                    outcomes[f"{name} {topic}"] = str(error)
        async with mq.subscribe(table, group="old", start="earliest") as messages:
            consumed = (await anext(messages)).value.decode()
    print(json.dumps({"outcomes": outcomes, "consumed": consumed}))

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize(
    "release", [pytest.param(name, marks=() if name == "0.8.0" else pytest.mark.campaign) for name in OLDER]
)
async def test_older_sdk_can_consume_but_not_use_keys(real_mq, servers, tmp_path, release):
    other, table, jobs = names = [f"{name}-of-{release}" for name in ("other", "table", "jobs")]
    await real_mq.topics.create(other, partitions=7)
    await real_mq.topics.create(table, partitions=7, cleanup="compact", partitioner="crc32")
    await real_mq.topics.create(jobs, partitions=7, queues=True, partitioner="fnv1a")
    for topic in (table, jobs):
        await real_mq.publish(topic, b"new", key="ada")
    environment = os.environ | {"PYTHONPATH": str(source_of(RELEASES[release][0], tmp_path))}
    command = (sys.executable, "-c", PROGRAM, servers, *names)
    process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, env=environment)
    try:
        report = json.loads((await process.communicate())[0])
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    outcomes = report["outcomes"]
    if release == "0.2.0":  # its trace searches on the client, with reads that a node cannot tell from a replay
        outcomes = {call: text for call, text in outcomes.items() if not call.startswith("trace")}
    assert len(outcomes) == 20 if release == "0.8.0" else len(outcomes) >= 4
    assert {call: text for call, text in outcomes.items() if "upgrade the client" not in text} == {}
    assert report["consumed"] == "new"
    for topic in (table, jobs):
        assert [message.value async for message in real_mq.replay(topic)] == [b"new"]
