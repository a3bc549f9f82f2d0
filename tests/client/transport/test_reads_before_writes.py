"""A call's ``timeout`` also covers the lookup of a topic that precedes its write."""

import asyncio

import pytest

import corgi
from corgi.client.transport import requests
from corgi.client.transport.requests import read_before_write

WRITES = {
    "priority": lambda mq, limit: mq.publish("t", b"x", priority=1, timeout=limit),
    "delay": lambda mq, limit: mq.publish("t", b"x", delay=60, timeout=limit),
    "dedup_id": lambda mq, limit: mq.publish("t", b"x", dedup_id="a", timeout=limit),
    "replace": lambda mq, limit: mq.publish("t", b"x", delay=60, timer_id="a", replace=True, timeout=limit),
    "submit": lambda mq, limit: mq.submit("t", b"x", timeout=limit),
    "topics.create": lambda mq, limit: mq.topics.create("t", queues=True, results="1h", timeout=limit),
    "topics.delete": lambda mq, limit: mq.topics.delete("t", timeout=limit),
    "topics.trim": lambda mq, limit: mq.topics.trim("t", "latest", timeout=limit),
    "groups.reset": lambda mq, limit: mq.groups.reset("g", "t", "earliest", timeout=limit),
}


async def test_writes_keep_their_timeout_in_an_outage(virtual_cluster) -> None:
    mq = await corgi.connect(virtual_cluster.servers)
    now = asyncio.get_running_loop().time
    virtual_cluster.outage(3600)
    durations_s = {}
    for name, write in WRITES.items():
        started = now()
        with pytest.raises(corgi.CorgiError, match=r"\[(timeout|unreachable)\]"):
            await write(mq, 1)
        durations_s[name] = round(now() - started)
    assert durations_s == dict.fromkeys(WRITES, 1)


async def test_brief_timeout_allows_a_slow_lookup(virtual_cluster) -> None:
    mq = await corgi.connect(virtual_cluster.servers)
    lookup = asyncio.sleep(0.5, "route")
    assert await read_before_write(mq._shell, lookup, 0.1) == "route"


@pytest.mark.parametrize("name", ["priority", "delay", "dedup_id", "replace", "submit"])
async def test_slow_lookup_shortens_the_write(virtual_cluster, monkeypatch, name) -> None:
    """The topic's route arrives just before the timeout, and the node then stalls."""
    admin = await corgi.connect(virtual_cluster.servers)
    await admin.topics.create("t", kind="jobs", priorities=2, results="1d", results_group="g")
    mq = await corgi.connect(virtual_cluster.servers)
    mq._shell.core.routing.topics.clear()

    async def slow_read(shell, read, timeout_s):
        await asyncio.sleep(timeout_s - 0.1)
        found = await read
        virtual_cluster.nodes.pause(1)
        return found

    monkeypatch.setattr(requests, "read_before_write", slow_read)
    started = virtual_cluster.now
    with pytest.raises(corgi.CorgiError, match=r"\[(timeout|unreachable)\]"):
        await WRITES[name](mq, 4)
    assert 4 <= virtual_cluster.now - started <= 5
