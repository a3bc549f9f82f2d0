"""The console of a cluster that has lost its quorum."""

import asyncio
from pathlib import Path

import pytest
from console_support import page_with
from gateway_support import gateway_for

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
