"""A call's ``timeout`` also covers the lookup of a topic that precedes its write."""

from __future__ import annotations

import asyncio

import pytest

import corgi
from corgi.client.transport.requests import read_before_write

WRITES = {
    "priority": lambda mq: mq.publish("t", b"x", priority=1, timeout=1),
    "delay": lambda mq: mq.publish("t", b"x", delay=60, timeout=1),
    "dedup_id": lambda mq: mq.publish("t", b"x", dedup_id="a", timeout=1),
    "replace": lambda mq: mq.publish("t", b"x", delay=60, timer_id="a", replace=True, timeout=1),
    "submit": lambda mq: mq.submit("t", b"x", timeout=1),
    "topics.create": lambda mq: mq.topics.create("t", queues=True, results="1h", timeout=1),
    "topics.delete": lambda mq: mq.topics.delete("t", timeout=1),
    "topics.trim": lambda mq: mq.topics.trim("t", "latest", timeout=1),
    "groups.reset": lambda mq: mq.groups.reset("g", "t", "earliest", timeout=1),
}


async def test_writes_keep_their_timeout_in_an_outage(virtual_cluster) -> None:
    mq = await corgi.connect(virtual_cluster.servers)
    now = asyncio.get_running_loop().time
    virtual_cluster.outage(3600)
    durations_s = {}
    for name, write in WRITES.items():
        started = now()
        with pytest.raises(corgi.CorgiError, match=r"\[(timeout|unreachable)\]"):
            await write(mq)
        durations_s[name] = round(now() - started)
    assert durations_s == dict.fromkeys(WRITES, 1)


async def test_brief_timeout_allows_a_slow_lookup(virtual_cluster) -> None:
    mq = await corgi.connect(virtual_cluster.servers)
    lookup = asyncio.sleep(0.5, "route")
    assert await read_before_write(mq._shell, lookup, 0.1) == "route"
