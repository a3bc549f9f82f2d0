"""The console of a cluster that has lost its quorum."""

import asyncio
from pathlib import Path

import pytest
from console_support import hidden_fields, page_with
from gateway_support import gateway_for

import corgi
from process_cluster import ProcessCluster

pytestmark = pytest.mark.long


def test_the_console_explains_a_lost_quorum(tmp_path: Path) -> None:
    async def look(servers: str) -> None:
        async with gateway_for(servers) as (_, http):
            overview = await page_with(http, "/", "The cluster is unavailable")
            assert "Start at least 1 of the nodes 2, 3." in overview
            for address in ("/cluster", "/topics", "/groups", "/dead-letters", "/topic?name=a"):
                assert "No quorum" in (await http.get(address)).text, address

    with ProcessCluster(tmp_path, nodes=3, groups=1) as cluster:
        cluster.kill(2, 3)
        asyncio.run(look(cluster.native))


def test_change_without_a_quorum_has_an_unknown_outcome(tmp_path: Path) -> None:
    address = "/topic/alter?name=a&setting=retention_ms&value=7d"

    async def change(cluster: ProcessCluster) -> None:
        async with corgi.connect(cluster.native) as mq:
            await mq.topics.create("a")
        async with gateway_for(cluster.native) as (_, http):
            form = await page_with(http, address, "Change setting")
            await asyncio.to_thread(cluster.kill, 2, 3)
            response = await http.post(address, data=hidden_fields(form))
            assert "<h1>The outcome is unknown</h1>" in response.text

    with ProcessCluster(tmp_path, nodes=3, groups=1) as cluster:
        asyncio.run(change(cluster))
