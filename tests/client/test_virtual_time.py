"""The ``virtual_cluster`` fixture itself."""

import asyncio

import pytest

import corgi
from virtual_cluster import VirtualCluster
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


@pytest.mark.virtual_cluster(groups=1)
async def test_sleep_advances_the_clocks_of_clients_and_nodes(virtual_cluster):
    began = virtual_cluster.wall()
    await asyncio.sleep(3600)
    mq = await corgi.connect(virtual_cluster.servers)
    for kind in ("CreateTime", "LogAppendTime"):
        await mq.topics.create(kind, timestamp_type=kind)
        await mq.publish(kind, b"")
        assert [one.timestamp / 1000 - began async for one in mq.replay(kind)] == pytest.approx([3600], abs=0.2)


def test_a_failure_reaches_the_caller(virtual_cluster):
    began = virtual_cluster.now
    with pytest.raises(AssertionError, match="still False"):
        virtual_cluster.run(eventually(lambda: False))
    assert virtual_cluster.now - began == pytest.approx(PATIENCE_S, abs=0.3)


@pytest.mark.xfail(raises=ZeroDivisionError, reason="proves that the plugin runs a test to its end")
async def test_an_exception_fails_the_test(virtual_cluster):
    await asyncio.sleep(1)
    raise ZeroDivisionError


@pytest.mark.parametrize(("limit", "pause_s"), [("HANG_S", 1e9), ("HANG_EVENTS", 0)])
def test_a_hang_fails_and_names_its_location(virtual_cluster, monkeypatch, limit, pause_s):
    async def stuck():
        async with corgi.connect(virtual_cluster.servers):
            for _ in range(10_000):
                await asyncio.sleep(pause_s)

    monkeypatch.setattr(f"virtual_cluster.{limit}", 100)
    with pytest.raises(pytest.fail.Exception, match=r"hangs after .*\n.*test_virtual_time.py:\d+ in stuck"):
        virtual_cluster.run(stuck())


@pytest.mark.parametrize("where", ["client", "node"])
def test_an_unhandled_exception_fails_the_test(virtual_cluster, where):
    async def main():
        call = asyncio.get_running_loop().call_soon if where == "client" else virtual_cluster.nodes.process_of(1).call
        call(lambda: 1 / 0)
        await asyncio.sleep(1)

    with pytest.raises(pytest.fail.Exception, match=f"(?s){where}-failed.*ZeroDivisionError"):
        virtual_cluster.run(main())


def test_a_real_event_loop_cannot_connect(virtual_cluster):
    with pytest.raises(AssertionError, match="no virtual time"):
        corgi.connect_sync(virtual_cluster.servers)


@pytest.mark.virtual_cluster(nodes=3, groups=1)
@pytest.mark.parametrize("fault", ["kill", "pause", "cut off"])
async def test_a_fault_removes_a_node_until_it_is_repaired(virtual_cluster, mq, fault):
    nodes = virtual_cluster.nodes
    fail, repair = {
        "kill": (nodes.kill, nodes.start),
        "pause": (nodes.pause, nodes.resume),
        "cut off": (virtual_cluster.cut_off, lambda _: virtual_cluster.heal()),
    }[fault]
    await mq.topics.create("t")
    fail(1)
    assert (await mq.publish("t", b"")).offset == 0
    fail(2)
    pending = mq.publish_nowait("t", b"")
    await asyncio.sleep(5)
    assert not pending.done
    repair(2)
    assert (await pending).offset == 1


async def test_a_stall_blocks_only_the_calling_process(virtual_cluster):
    began = virtual_cluster.now

    async def wake():
        await asyncio.sleep(1)
        return round(virtual_cluster.now - began, 2)

    sleepers = [asyncio.create_task(wake()), virtual_cluster.spawn(wake())]
    await asyncio.sleep(0)
    virtual_cluster.stall(5)
    assert await asyncio.gather(*sleepers) == [5, 1]


def test_a_run_depends_only_on_its_seed():
    async def work(cluster):
        mq = await corgi.connect(cluster.servers)
        await mq.topics.create("jobs", queues=True, partitions=2)
        await asyncio.gather(*[mq.publish("jobs", b"", key=key) for key in "abcd"])
        cluster.nodes.kill(1)
        receiver = mq.receiver("jobs", group="g", backoff="10ms")
        for _ in range(8):
            await (await anext(receiver)).retry()

    def trace_hash(seed):
        with VirtualCluster(seed, nodes=3, groups=1).running() as cluster:
            cluster.run(work(cluster))
            return cluster.world.trace_hash()

    assert trace_hash(1) == trace_hash(1) != trace_hash(2)


def test_tasks_and_clients_end_with_the_cluster():
    async def leak(servers):
        return await corgi.connect(servers), asyncio.create_task(asyncio.Event().wait())

    with VirtualCluster().running() as cluster:
        mq, task = cluster.run(leak(cluster.servers))
    assert mq._shell.core.closed
    assert task.cancelled()
