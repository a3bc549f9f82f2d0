"""Callers that wait for failed jobs share the work of reading the history."""

import asyncio

import pytest

from corgi.broker.trace import assembly
from corgi.broker.trace.index import Builder
from results_support import TOPIC, connected, failure_of, working

pytestmark = pytest.mark.long


async def test_restarted_leader_indexes_the_history_once(virtual_cluster, inferred_endings, monkeypatch):
    async def fail(message):
        raise ValueError("planned")

    indexed = []
    add = Builder.add

    def counting(self, record):
        indexed.append(self.segment.end)
        add(self, record)

    clients = [await connected(virtual_cluster, partitions=1, exist_ok=True) for _ in range(5)]
    jobs = []
    async with working(clients[0], fail, attempts=1):
        for mq in clients * 8:
            jobs.append(await mq.submit(TOPIC, b"x"))
            await failure_of(jobs[-1])
    for node in virtual_cluster.nodes.members:
        virtual_cluster.nodes.kill(node)
        virtual_cluster.nodes.start(node)
    await asyncio.sleep(5)
    monkeypatch.setattr(Builder, "add", counting)
    monkeypatch.setattr(assembly, "WORK_PER_STEP", 1)
    failures = await asyncio.gather(*map(failure_of, jobs))
    assert {failure.state for failure in failures} == {"dead"}
    assert len(indexed) == len(set(indexed)) > 0
