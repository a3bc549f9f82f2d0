"""Helpers for the tests of object storage with node processes."""

import asyncio
import contextlib
import io
import json

import corgi
from corgi.base.batches.objects import slot_in
from corgi.cli.main import main
from corgi.server.backup.stores import open_store
from process_cluster import ProcessCluster
from waiting import eventually_sync

VALUES = [b"%06d" % number * 10_000 for number in range(300)]  # more than two objects


def cluster_with(location, folder, kind=ProcessCluster, *words, **options):
    return kind(folder, *words, groups=1, configuration=f'object_store = "{location}"\nobject_hold_ms = 0', **options)


def call(cluster, work):
    async def connected():
        async with corgi.connect(cluster.native) as mq:
            return await work(mq)

    return asyncio.run(connected())


def printed(cluster, *words):
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
        main([*words, "--cluster", cluster.native])
    return out.getvalue()


def remote_bytes(cluster):
    return sum(group["remote_bytes"] for group in store_command(cluster, "status")[1]["groups"])


def objects(location):
    return sorted(one.name for one in open_store(str(location)).listing("") if slot_in(one.name))


def fill(cluster, topic="log"):
    async def publish(mq):
        await mq.topics.create(topic, partitions=1, local_retention_bytes=0)
        for value in VALUES:
            await mq.publish(topic, value)

    before = remote_bytes(cluster)
    call(cluster, publish)
    eventually_sync(lambda: remote_bytes(cluster) > before + 16_000_000)


def contents(cluster, topic="log"):
    async def replay(mq):
        return [message.value async for message in mq.replay(topic)]

    return call(cluster, replay)


def delete_topic(cluster):
    call(cluster, lambda mq: mq.topics.delete("log"))


def store_command(cluster, *words):
    """Run ``corgi store``. Return its exit code, its JSON document if any, and its messages."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        code = main(["store", *words, "--cluster", cluster.native, "-o", "json"])
    return code, json.loads(out.getvalue() or "null"), err.getvalue()
