"""The rights that steps need, with the users of a real node."""

from contextlib import AsyncExitStack

import msgspec
import pytest
from app_support import working

import corgi
from corgi.base.jobs.flows import Entry, EntryKind, Parent
from corgi.base.records import encode_batch
from corgi.client.job_ids import parse_id
from corgi.client.transport.requests import ask_for, route_of
from corgi.testing.embedded import Broker
from corgi.wire import flow_messages as f
from results_support import error_of, failure_of
from waiting import eventually

pytestmark = pytest.mark.long

FLOW, CHILD = "shop.order", "shop.price"
WORKER = {"consume": [FLOW, CHILD], "groups": ["workers"]}
USERS = {
    "worker": WORKER | {"publish": [CHILD]},
    "lone-worker": WORKER,
    "other-group": {"consume": [FLOW], "publish": [CHILD], "groups": ["audit"]},
    "web": {"publish": [FLOW]},
    "any-web": {"publish": ["shop.*"]},
    "stranger": {"publish": [CHILD]},
}


def shop():
    app = corgi.App("shop")

    @app.job()
    async def price() -> str:
        return "secret result"

    @app.job(attempts=1)
    async def order(job: corgi.Context) -> int:
        stored = await job.step("stored", lambda: "secret value", returns=str)
        called = await job.call("called", price)
        sent = await job.wait_for("sent", str, timeout=None)
        await job.wait_for("last", str, timeout=None)
        return len([stored, called, sent])

    return app


@pytest.fixture
async def users(tmp_path):
    async with Broker(tmp_path, admin_password="secret", groups=1) as broker, AsyncExitStack() as stack:
        admin = await stack.enter_async_context(corgi.connect(broker.servers, user="admin", password="secret"))
        await shop().run(admin, until_idle=True)
        clients = {"admin": admin}
        for name, roles in USERS.items():
            await admin.users.add(name, password="pw", **roles)
            clients[name] = await stack.enter_async_context(corgi.connect(broker.servers, user=name, password="pw"))
        yield clients


async def waiting_flow(users):
    """Return the job of "web" once it has stored a step's value, a child's result and a sent value."""

    async def is_at_the_last_step():
        status = await job.status()
        return status.state == "waiting" and status.steps[-1].name == "last"

    job = await users["web"].submit(FLOW, None)
    assert await job.send("sent", "secret approval")
    async with working(shop(), users["worker"]):
        await eventually(is_at_the_last_step)
    return job


async def values_of(mq, topic):
    return b"".join([message.value or b"" async for message in mq.replay(topic)])


async def ask(mq, topic, request_for, reply_type, payload=()):
    route = await route_of(mq._shell, topic)
    return await ask_for(mq._shell, request_for(route.topic), reply_type, group=int(route.groups[0]), payload=payload)


async def test_publisher_sees_steps_but_no_values(users):
    web, job = users["web"], await waiting_flow(users)
    token = parse_id(job.id).query.token
    steps = {step.name: step for step in (await job.status()).steps}
    assert list(steps) == ["sent", "stored", "called", "last"]

    reply = await ask(web, FLOW, lambda topic: f.ReadFlow(topic, 0, token), f.ReadFlowReply)
    assert b"secret" not in msgspec.msgpack.encode(reply)
    refused = [web.job(steps["called"].children[0].id).result(), values_of(web, f"{CHILD}.results")]
    for publisher in (web, users["any-web"]):
        update = f.FlowUpdate(token, 0)
        refused += [ask(publisher, FLOW, lambda topic, one=update: f.UpdateFlows(topic, 0, (one,)), f.UpdateFlowsReply)]
        refused += [values_of(publisher, f"{FLOW}.steps")]
    assert {(await error_of(call)).code for call in refused} == {"permission-denied"}

    journals = await values_of(users["worker"], f"{FLOW}.steps")
    assert all(value in journals for value in (b"secret value", b"secret result", b"secret approval"))
    assert await job.send("last", "")
    async with working(shop(), users["worker"]):
        assert await job.result() == b"3"


async def test_only_publishers_send_and_only_workers_take_steps(users):
    job = await waiting_flow(users)
    token = parse_id(job.id).query.token
    update = f.FlowUpdate(token, 0, entries=(Entry(EntryKind.STEP, "forged", b"1"),))
    batch = encode_batch([(None, None, [("corgi-job-token", b"1" * 24)], 0)])

    def updating(topic):
        return f.UpdateFlows(topic, 0, (update,))

    def submitting(topic):
        return f.SubmitChildren(topic, 0, Parent(FLOW, 0, token), len(batch))

    refused = [users[name].job(job.id).send("last", "") for name in ("worker", "stranger")]
    refused += [users[name].job(job.id).status() for name in ("other-group", "stranger")]
    refused += [ask(users["other-group"], FLOW, updating, f.UpdateFlowsReply)]
    for name in ("lone-worker", "other-group", "any-web"):
        refused += [ask(users[name], CHILD, submitting, f.SubmitChildrenReply, (batch,))]
    assert [(await error_of(call)).code for call in refused] == ["permission-denied"] * len(refused)
    assert len((await users["worker"].job(job.id).status()).steps) == 4


@pytest.mark.parametrize("name", ["worker", "web"])
async def test_rights_on_a_topic_do_not_allow_writing_its_journals(users, name):
    await waiting_flow(users)
    assert (await error_of(users[name].publish(f"{FLOW}.steps", b"", key="key"))).code == "permission-denied"


async def test_call_needs_the_right_to_publish(users):
    job = await users["web"].submit(FLOW, None)
    async with working(shop(), users["lone-worker"]):
        failure = await failure_of(job)
    assert "permission-denied" in failure.error
    assert await users["admin"].topics.offsets(CHILD) == {0: 0}


async def test_worker_names_its_job_without_the_right_to_publish(users):
    app = corgi.App("shop")

    @app.job("order", attempts=1)
    async def order(job: corgi.Context) -> None:
        await job.add_name("reference")

    await users["web"].submit(FLOW, None)
    await app.run(users["lone-worker"], until_idle=True)
    assert (await users["lone-worker"].named(FLOW, "reference").status()).state == "succeeded"
    assert (await error_of(users["web"].named(FLOW, "reference").status())).code == "permission-denied"
    assert (await error_of(users["lone-worker"].submit(FLOW, None, name="n"))).code == "permission-denied"
    assert (await error_of(users["stranger"].named(FLOW, "reference").status())).code == "permission-denied"
