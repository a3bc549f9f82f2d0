"""The ``virtual_cluster`` fixture: a test uses the real SDK against simulated nodes, in virtual time.

    @pytest.mark.virtual_cluster(nodes=3)  # optional: a seed, and fields of the simulator's ClusterOptions
    async def test_failover(virtual_cluster):
        mq = await corgi.connect(virtual_cluster.servers)
        virtual_cluster.nodes.kill(1)
        await asyncio.sleep(60)

Such a test cannot use threads, sockets or logins. Its fixtures are plain functions, which call ``virtual_cluster.run``
for a coroutine. ``time`` and ``datetime`` stay real, so read ``virtual_cluster.now`` and ``virtual_cluster.wall()``.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from virtual_cluster import VirtualCluster

CLUSTER = pytest.StashKey["VirtualCluster"]()


@pytest.fixture
def virtual_cluster(request: pytest.FixtureRequest) -> Iterator[VirtualCluster]:
    """A new simulated cluster, by default of one node."""
    from virtual_cluster import VirtualCluster

    marker = request.node.get_closest_marker("virtual_cluster")
    with VirtualCluster(**(marker.kwargs if marker else {})).running() as cluster:
        request.node.stash[CLUSTER] = cluster
        yield cluster
        del request.node.stash[CLUSTER]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "virtual_cluster(**options): configures that fixture (tests/virtual_time.py)")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an asynchronous test on its virtual cluster's event loop, instead of the one of pytest-asyncio."""
    if CLUSTER not in pyfuncitem.stash:
        return None
    test = inspect.unwrap(pyfuncitem.obj, stop=inspect.iscoroutinefunction)
    if not inspect.iscoroutinefunction(test):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    pyfuncitem.stash[CLUSTER].run(test(**arguments))
    return True
