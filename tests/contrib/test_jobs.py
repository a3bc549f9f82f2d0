"""The per-process client and the result store of the task framework adapters."""

import asyncio
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import corgi
from corgi.base.errors import CorgiError
from corgi.contrib import jobs
from corgi.contrib.jobs import results, workers
from process_cluster import ProcessCluster
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _close_clients() -> Iterator[None]:
    yield
    jobs.close_clients()


def test_client_works_without_uvloop(servers: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """corgi-client does not depend on it."""
    monkeypatch.setitem(sys.modules, "uvloop", None)
    assert jobs.client_for(servers).call(lambda mq: mq.status())


def test_threads_share_one_client(servers: str) -> None:
    with ThreadPoolExecutor(4) as pool:
        clients = list(pool.map(lambda _: jobs.client_for(servers), range(8)))
        connected = set(pool.map(lambda client: client.call(lambda mq: asyncio.sleep(0, mq)), clients))
    assert len(connected) == 1
    jobs.close_clients()
    with pytest.raises(CorgiError, match="closed"):
        clients[0].call(lambda mq: mq.status())
    assert jobs.client_for(servers).call(lambda mq: mq.status())


def test_a_call_that_times_out_is_cancelled(servers: str) -> None:
    cancelled = threading.Event()

    async def forever(_: corgi.Corgi) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    client = jobs.client_for(servers)
    client.call(lambda mq: mq.status())
    with pytest.raises(CorgiError, match="no answer"):
        client.call(forever, 0.01)
    assert cancelled.wait(PATIENCE_S)


def test_every_call_tries_to_connect_until_one_succeeds() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        client = jobs.client_for(f"127.0.0.1:{closed.getsockname()[1]}", connect_timeout=0.05)
        for _ in range(2):
            with pytest.raises(CorgiError) as raised:
                client.call(lambda mq: mq.status())
            assert raised.value.code == "unreachable"


PROGRAM = """
import sys
if sys.argv[2] == "gevent":
    from gevent import monkey
    monkey.patch_all()
import asyncio, gc, os
from concurrent.futures import ThreadPoolExecutor
from corgi.contrib import jobs

store = jobs.ResultStore("forks-" + sys.argv[2], None)
def put(key):
    return jobs.client_for(sys.argv[1]).call(lambda mq: store.put(mq, key, b"x"))

put("parent")
assert asyncio.run(asyncio.sleep(0, "no event loop runs in this thread"))
if not (child := os.fork()):
    gc.collect()
    put("child")
    sys.exit(0)
assert os.waitpid(child, 0)[1] == 0
with ThreadPoolExecutor(20) as pool:
    print(*sorted(pool.map(put, map(str, range(20)))))
"""


@pytest.mark.parametrize("mode", ["threads", "gevent"])
def test_parent_and_child_keep_working_after_a_fork(servers: str, mode: str) -> None:
    program = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PROGRAM, servers, mode]
    done = subprocess.run(program, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (done.stderr, done.stdout.split()) == ("", [str(offset) for offset in range(2, 22)])


async def test_results_are_replaced_deleted_and_awaited(servers: str, name: str) -> None:
    store = jobs.ResultStore(name, 3600)
    async with corgi.connect(servers) as mq:
        assert await store.get(mq, "a") is None
        waiting = asyncio.create_task(store.get(mq, "a", wait_s=PATIENCE_S))
        first = await store.put(mq, "a", b"started")
        assert await waiting == b"started"
        await store.put(mq, "a", b"done")
        assert [jobs.live_value(change) for change in await store.changes(mq, "a", first)] == [b"done"]
        await store.delete(mq, "a")
        assert await store.get(mq, "a") is None


async def test_a_result_expires_before_retention_deletes_it(
    servers: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = jobs.ResultStore(name, 3600)
    async with corgi.connect(servers) as mq:
        await store.put(mq, "short", b"1")
        await store.put(mq, "long", b"2", expires_s=36_000)
        await jobs.ResultStore(name, 5).put(mq, "other", b"3")
        assert (await mq.topics.describe(name)).config["retention_ms"] == "36000000"
        later = results.time.time() + 3601
        monkeypatch.setattr(results, "time", type("Clock", (), {"time": lambda: later}))
        assert [await store.get(mq, key) for key in ("short", "long")] == [None, b"2"]


async def test_connection_moves_to_another_cluster_at_its_address(tmp_path: Path) -> None:
    async def cluster_id(mq: corgi.Corgi) -> str:
        await mq.topics.list()
        return mq.cluster

    first = ProcessCluster(tmp_path / "first", nodes=1, groups=1)
    await asyncio.to_thread(first.start)
    second = ProcessCluster(tmp_path / "second", nodes=1, groups=1, port=first.nodes[0].port)
    connection = jobs.Connection(first.native, {})
    try:
        old = await connection.client()
        assert (old.closed, old.connection_error) == (False, None)
        await asyncio.to_thread(first.stop)
        await asyncio.to_thread(second.start)
        assert await connection.persist(cluster_id, "list topics") == second.cluster_id
        assert (old.closed, old.connection_error.code) == (True, "closed")
    finally:
        await connection.close()
        first.stop()
        second.stop()


async def test_publish_times_out_beside_a_waiting_task(tmp_path: Path) -> None:
    async def from_a_task() -> None:
        workers.current_task.set(SimpleNamespace(topic="jobs.default", partition=0, offset=0))
        await workers.publish_task(connection, "jobs.default", b"retry")

    cluster = ProcessCluster(tmp_path, nodes=1, groups=1)
    await asyncio.to_thread(cluster.start)
    connection = jobs.Connection(cluster.native, {"publish_timeout": 0.2})
    try:
        await asyncio.create_task(from_a_task())
        cluster.kill(1)
        waiting = asyncio.create_task(from_a_task())
        with pytest.raises(CorgiError) as raised:
            await asyncio.wait_for(
                asyncio.create_task(workers.publish_task(connection, "jobs.default", b"web")), PATIENCE_S
            )
        assert jobs.is_transient(raised.value)
        await asyncio.to_thread(cluster.start_nodes, cluster.nodes)
        await waiting
        stored = [message.value async for message in (await connection.client()).replay("jobs.default")]
        assert stored.count(b"retry") == 2
    finally:
        await asyncio.wait([asyncio.create_task(connection.close())], timeout=PATIENCE_S)
        cluster.stop()
