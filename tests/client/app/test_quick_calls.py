"""Flows that stay in their worker for quick children: what that saves, and what it must outlast."""

import asyncio
from collections import Counter
from contextlib import nullcontext, suppress

import pytest
from app_support import app_of, until_state, working
from msgspec.structs import replace

import corgi
from corgi.base.jobs.flows import Entry, EntryKind, Parent
from corgi.base.records import encode_batch
from corgi.broker.queues.flows import records
from corgi.client.flows.replay import lingering
from corgi.client.transport.requests import ask_for, route_of
from corgi.wire import flow_messages as f
from results_support import error_of, failure_of

pytestmark = pytest.mark.long
FLOWS = 40


class Shop:
    """An app whose ``parent`` calls ``child`` in turn. ``on_child`` is awaited in each run of a child."""

    def __init__(self, cluster, on_child=None, **options):
        self.app, self.starts, self.children = app_of(cluster), [], []

        @self.app.job()
        async def child(number: int) -> int:
            self.children.append(number)
            if on_child is not None:
                await on_child(number)
            return number

        @self.app.job(**options)
        async def parent(numbers: list[int], job: corgi.Context) -> int:
            self.starts.append(job.attempt)
            return sum([await job.call(f"call-{number}", child, number) for number in numbers])

        self.child, self.parent = child, parent

    async def total(self, *numbers):
        return await (await self.parent.submit(list(numbers))).result("5m")

    async def warm_up(self):
        """Create the topics of the steps, which may make a wait vain, and use up the pause after that."""
        await self.total(-1, -2, -3)
        await asyncio.sleep(2)
        self.starts.clear()
        self.children.clear()


@pytest.fixture
def requests(monkeypatch):
    """The requests about flows that nodes have checked."""
    seen = []
    for kind in (f.UpdateFlows, f.SubmitChildren, f.ReadFlow):
        monkeypatch.setattr(kind, "check", lambda self, check=kind.check: seen.append(self) or check(self))
    return seen


def slots_of(cluster):
    return sum([group.machine.applied for group in cluster.nodes.process_of(1).node.groups])


@pytest.mark.virtual_cluster(nodes=1)
async def test_quick_call_takes_few_slots_and_requests_and_no_replay(virtual_cluster, requests):
    shop = Shop(virtual_cluster)
    async with working(shop.app):
        await shop.warm_up()
        requests.clear()
        before = slots_of(virtual_cluster)
        assert await shop.total(*range(20)) == sum(range(20))
        assert slots_of(virtual_cluster) - before <= 5 * 20 + 5
    assert len(requests) <= 3 * 20 + 1
    assert len(shop.starts) == 1


@pytest.mark.virtual_cluster(nodes=1)
async def test_flows_share_requests_and_leave_their_slots_to_children(virtual_cluster, requests):
    shop = Shop(virtual_cluster)
    async with working(shop.app, concurrency=FLOWS):
        await shop.warm_up()
        requests.clear()
        assert await asyncio.gather(*map(shop.total, range(FLOWS))) == list(range(FLOWS))
    assert len(requests) < FLOWS
    assert (len(shop.starts), sorted(shop.children)) == (FLOWS, list(range(FLOWS)))


async def test_calls_of_slow_children_seldom_linger(virtual_cluster, requests):
    shop = Shop(virtual_cluster, lambda _: asyncio.sleep(0.5))
    async with working(shop.app):
        await shop.total(*range(16))
    assert 1 <= len([one for one in requests if isinstance(one, f.UpdateFlows) and one.wait_ms]) <= 5


async def test_last_attempt_does_not_linger(virtual_cluster, requests):
    shop = Shop(virtual_cluster, attempts=1)
    async with working(shop.app):
        assert await asyncio.gather(*map(shop.total, range(5))) == list(range(5))
    assert not any(one.wait_ms for one in requests if isinstance(one, f.UpdateFlows))


async def stored_heads(mq, topic):
    heads = {one.key: one.value async for one in mq.replay(f"{topic}.steps") if records.is_head_key(one.key)}
    return [records.HEAD.decode(head) for head in heads.values()]


async def test_waiting_child_has_a_stored_offset_and_a_listed_id(virtual_cluster):
    shop = Shop(virtual_cluster)
    async with working(shop.app, only=["parent"]):
        [step] = (await until_state(await shop.parent.submit([1]), "waiting")).steps
        await asyncio.sleep(3)
    mq = await shop.app.client()
    assert (await mq.job(step.children[0].id).status()).state == "ready"
    assert [head.offset for head in await stored_heads(mq, shop.child.topic)] == [0]


async def test_status_lists_the_ids_of_quick_children(virtual_cluster):
    shop = Shop(virtual_cluster)
    async with working(shop.app):
        await shop.warm_up()
        await (job := await shop.parent.submit([7, 8])).result()
    ids = [child.id for step in (await job.status()).steps for child in step.children]
    assert [await shop.child.job(id_).result() for id_ in ids] == [7, 8]


async def test_call_that_is_cancelled_while_it_lingers_lists_its_child(virtual_cluster):
    shop = Shop(virtual_cluster, lambda number: asyncio.sleep(60 * (number > 0)))

    @shop.app.job()
    async def impatient(job: corgi.Context) -> None:
        await job.call("first", shop.child, 0)
        calling = asyncio.create_task(job.call("slow", shop.child, 1))
        await job.step("meanwhile", asyncio.sleep, 0.05, returns=None)
        calling.cancel()
        await job.sleep("rest", "1s")

    async with working(shop.app):
        await shop.warm_up()
        await (job := await impatient.submit()).result()
        steps = {step.name: step for step in (await job.status()).steps}
        assert (await shop.child.job(steps["slow"].children[0].id).status()).state == "running"


@pytest.mark.parametrize("has_saga", [False, True])
async def test_cancelling_a_lingering_flow_cancels_its_child(virtual_cluster, has_saga):
    began, undone = asyncio.Event(), []

    async def hold(number):
        if number > 0:
            began.set()
            await asyncio.sleep(60)

    shop = Shop(virtual_cluster, hold)

    @shop.app.job()
    async def undo(number: int) -> None:
        undone.append(number)

    @shop.app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.call("call", shop.child, 1, undo=undo)

    async with working(shop.app):
        await shop.warm_up()
        job = await (book.submit() if has_saga else shop.parent.submit([1]))
        await began.wait()
        assert await job.cancel()
        assert (await failure_of(job)).state == "cancelled"
        await asyncio.sleep(1)
        [child] = (await job.status()).steps[0].children
    assert (child.state, undone) == ("cancelled", [1] * has_saga)
    assert (await shop.child.job(child.id).status()).state == "cancelled"


@pytest.mark.virtual_cluster(nodes=3, groups=3)
@pytest.mark.parametrize("lost", ["parent", "child", "all"])
async def test_lingering_flows_outlast_a_failover(virtual_cluster, lost):
    leaders = {}

    async def kill_once(number):
        if number == 3 and leaders:
            node = leaders.pop(lost, None)
            leaders.clear()
            virtual_cluster.outage(1) if node is None else virtual_cluster.nodes.kill(node)

    shop = Shop(virtual_cluster, kill_once)
    async with working(shop.app):
        await shop.warm_up()
        for name, function in shop.app.functions.items():
            leaders[name] = (await (await shop.app.client()).topics.describe(function.topic)).partitions[0].leader
        assert await asyncio.gather(*[shop.total(number, number + 10) for number in range(5)]) == [10, 12, 14, 16, 18]
    assert not leaders
    keys = [one.header("corgi-job-token") async for one in (await shop.app.client()).replay(shop.child.topic)]
    assert set(Counter(keys).values()) == {1}


async def test_successor_of_a_killed_worker_finds_the_submitted_child(virtual_cluster):
    async def run_until_killed():
        async def die(number):
            if number > 0:
                (await doomed.app.client())._shell.kill()
                running.cancel()

        doomed = Shop(virtual_cluster, die)
        running = asyncio.create_task(doomed.app.run())
        await doomed.warm_up()
        job = await doomed.parent.submit([1])
        with suppress(asyncio.CancelledError, corgi.CorgiError):
            await running
        return job.id

    id_, shop = await virtual_cluster.spawn(run_until_killed()), Shop(virtual_cluster)
    async with working(shop.app):
        assert await shop.parent.job(id_).result("5m") == 1
    assert shop.children == [1]


@pytest.mark.virtual_cluster(nodes=1)
async def test_malformed_shared_requests_are_refused(virtual_cluster):
    shop = Shop(virtual_cluster)
    await shop.parent.submit([])
    shell = (await shop.app.client())._shell
    topic, parent = (await route_of(shell, shop.parent.topic)).topic, Parent(shop.parent.topic, 0, b"1" * 24)
    batch = encode_batch([(None, None, [("corgi-job-token", b"2" * 24)], 0)])
    update = f.FlowUpdate(parent.token, 0, entries=(Entry(EntryKind.STEP, "step"),))
    calls = [ask_for(shell, f.UpdateFlows(topic, 0, (update,), 100), f.UpdateFlowsReply)]
    for parents in ((parent, parent), (replace(parent, topic="other"),)):
        request = f.SubmitChildren(topic, 0, parent, len(batch), parents=parents)
        calls.append(ask_for(shell, request, f.SubmitChildrenReply, payload=(batch,)))
    assert [(await error_of(call)).code for call in calls] == ["invalid-argument"] * 3


@pytest.mark.virtual_cluster(nodes=1)
@pytest.mark.parametrize("has_timeout", [False, True])
async def test_slow_jobs_that_take_a_callers_slot_neither_hold_it_up_nor_time_it_out(virtual_cluster, has_timeout):
    now, is_busy = asyncio.get_running_loop().time, []

    def shop():
        app = app_of(virtual_cluster)

        @app.job()
        async def child(number: int) -> int:
            return number

        @app.job()
        async def report() -> None:
            await asyncio.sleep(30)

        async def fill() -> None:
            for _ in range(300 * len(is_busy)):
                await report.submit()
            await asyncio.sleep(0.2)

        @app.job()
        async def parent(job: corgi.Context) -> int:
            assert job.attempt == 1
            await job.step("fill", fill)
            async with asyncio.timeout(5) if has_timeout else nullcontext():
                return await job.call("call", child, 1)

        return app, parent

    app, parent = shop()
    async with working(shop()[0], only=["child"]), working(app, only=["parent", "report"]):
        for _ in range(6):  # the worker learns that the child is quick
            await (await parent.submit()).result("5m")
            await asyncio.sleep(1)
        is_busy.append(True)
        job, began = await parent.submit(), now()
        await asyncio.sleep(0.1)
        async with working(shop()[0], only=["parent"]):
            assert await job.result("10m") == 1
            assert now() - began < 5


def test_lingering_flow_takes_its_own_entries_only_from_their_replies():
    step, outcome = Entry(EntryKind.STEP, "step"), Entry(EntryKind.OUTCOME, "call")
    assert lingering.arrivals_among([outcome]) == [outcome]
    assert lingering.arrivals_among([step, outcome]) == []
