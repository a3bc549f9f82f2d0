"""Helpers for tests of a virtual cluster whose disks are full."""

import asyncio
from random import Random

import corgi
from corgi.base.limits import KIB

WORKERS = set()
SEGMENTS = 5
JOB = Random(1).randbytes(4 * KIB)
SETTLED = {"queues": True, "keyless": True, "cleanup": "settled", "cleanup_groups": ["workers"], "partitions": 1}


def nodes(cluster):
    return [cluster.nodes.process_of(node).node for node in cluster.nodes.up()]


async def connect(cluster, segments=SEGMENTS):
    for computer in cluster.nodes.computers.values():
        computer.disk.segments_max = segments
    return await corgi.connect(cluster.servers, publish_timeout="2s")


async def fill(publish):
    """Call ``publish`` with 0, 1, 2 and so on until the disks are full. Return how many calls succeeded."""
    for number in range(1000):
        try:
            await publish(number)
        except corgi.CorgiError as error:
            if error.code != "disk-full":
                raise
            return number
    raise AssertionError("the disks took everything")


async def until(done, limit_s=60):
    for _ in range(10 * limit_s):
        if done():
            return
        await asyncio.sleep(0.1)
    raise AssertionError("the condition did not become true")


def run_worker(running):
    WORKERS.add(task := asyncio.ensure_future(running))
    task.add_done_callback(WORKERS.discard)


def has_space(cluster):
    return not any(node.disk_space.full for node in nodes(cluster))
