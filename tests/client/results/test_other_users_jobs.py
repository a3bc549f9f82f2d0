"""A name or a deduplication ID opens a job only to its submitter, and to users who may read its topic."""

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

import corgi
from corgi.broker.delays import debouncing
from corgi.client.job_ids import parse_id
from corgi.client.results.outbox_jobs import located_id
from corgi.client.results.snapshots import send_or_refuse
from corgi.client.results.watch import ask_about
from corgi.client.transport.requests import ask_for, route_of
from corgi.testing.embedded import Broker
from corgi.wire.dedup_messages import FreeDedupId, FreeDedupIdReply
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

PASSWORD = "a password for the test"
TOPIC = "invoices"


@pytest.fixture
async def users():
    async with Broker(admin_password=PASSWORD) as broker, AsyncExitStack() as stack:

        def connect(user):
            client = corgi.connect(broker.servers, user=user, password=PASSWORD, connect_timeout=PATIENCE_S)
            return stack.enter_async_context(client)

        admin = await connect("admin")
        await admin.topics.create(TOPIC, kind="tasks")
        for user in ("shop", "partner"):
            await admin.users.add(user, password=PASSWORD, publish=TOPIC)
        await admin.users.add("worker", password=PASSWORD, publish=TOPIC, consume=TOPIC, groups="workers")
        yield SimpleNamespace(**{user: await connect(user) for user in ("shop", "partner", "worker")})


async def check_withheld(mq, job, original):
    """The SDK refuses the job, and the node discloses nothing to a client that asks anyway."""
    for call in (job.status, job.result, job.cancel):
        with pytest.raises(corgi.CorgiError, match="permission-denied"):
            await call()
    id_, token = await located_id(mq, job.id), parse_id(original.id).query.token.decode()
    topic, partition, query = parse_id(id_)
    [report] = (await ask_about(mq._shell, topic, partition, [query], 0)).reports
    assert report.value is None
    assert token not in f"{id_} {report}"


async def test_duplicate_is_open_to_its_submitter_and_to_readers(users):
    forms = [{"name": "order-1"}, {"dedup_id": "1", "key": "ada"}, {"dedup_id": "2", "delay": "1ms"}]
    jobs = [await users.shop.submit(TOPIC, b"ada", **options) for options in forms]
    running = asyncio.create_task(users.worker.run(lambda job: job.value, TOPIC, group="workers"))
    assert [await job.result(PATIENCE_S) for job in jobs] == [b"ada"] * 3
    running.cancel()
    await asyncio.wait([running])
    for mq in (users.shop, users.worker, users.partner):
        again = await asyncio.gather(*[mq.submit(TOPIC, b"again", **options) for options in forms])
        assert all(job.duplicate for job in again)
        for job, original in zip([*again, mq.named(TOPIC, "order-1")], [*jobs, jobs[0]], strict=True):
            if mq is users.partner:
                await check_withheld(mq, job, original)
            else:
                assert await job.result(PATIENCE_S) == b"ada"


async def test_duplicate_batch_is_withheld(users):
    batch = await users.shop.submit_batch(TOPIC, [b"ada"], dedup_id="1")
    own, read, other = [
        await mq.submit_batch(TOPIC, [b"again"], dedup_id="1") for mq in (users.shop, users.worker, users.partner)
    ]
    assert (own.id, read.id, other.duplicate) == (batch.id, batch.id, True)
    await check_withheld(users.partner, other, batch)
    with pytest.raises(corgi.CorgiError, match="permission-denied"):
        await other.cancel_jobs()


async def test_freeing_an_id_discloses_no_token(users):
    job = await users.shop.submit(TOPIC, b"ada", dedup_id="1")
    shell = users.partner._shell
    route = await route_of(shell, TOPIC)
    reply = await ask_for(shell, FreeDedupId(route.topic, 0, b"1"), FreeDedupIdReply, group=int(route.groups[0]))
    assert reply.holder.hex() not in job.id


async def test_webhook_sends_by_name(users):
    job = await users.shop.submit(TOPIC, b"ada", name="order-1")
    named = users.partner.named(TOPIC, "order-1")
    assert await named.send("paid", 70, dedup_id="payment")
    stand_in = users.partner.job(await located_id(users.partner, named.id))  # as an outbox stores it
    assert await stand_in.send("shipped", True)
    assert await job.cancel()
    has_values = [await job.send("paid", 100, dedup_id=dedup_id) for dedup_id in ("payment", "never sent")]
    assert has_values == [True, False]
    with pytest.raises(corgi.CorgiError, match="job-over"):
        await send_or_refuse(named, "late", True)


async def test_stand_in_reaches_no_other_job(users):
    await users.shop.submit(TOPIC, b"ada", name="order-1")
    address = parse_id(await located_id(users.partner, f"{TOPIC}~name=order-1"))
    digest = address.query.timer[-12:].hex()
    assert not await users.partner.job(address.id.replace(digest, "ab" * 12)).send("paid", 70)
    await users.shop.submit(TOPIC, b"bob", dedup_id="1")
    with pytest.raises(corgi.CorgiError, match="permission-denied"):
        await (await users.partner.submit(TOPIC, b"bob", dedup_id="1")).send("paid", 70)


@pytest.mark.parametrize(
    ("options", "repeated"),
    [
        ({"unique": "1"}, {}),
        ({"unique": "1", "delay": "1h"}, {}),
        ({"timer_id": "1", "delay": "1h"}, {}),
        ({"timer_id": "1", "delay": "1h", "replace": True}, {"replace": False}),
        ({"timer_id": "1", "debounce": "1h"}, {"debounce": None, "delay": "1h"}),
    ],
)
async def test_unfinished_job_is_withheld(users, options, repeated):
    job = await users.shop.submit(TOPIC, b"ada", key="ada", **options)
    own, read, other = [
        await mq.submit(TOPIC, b"again", key="ada", **options | repeated)
        for mq in (users.shop, users.worker, users.partner)
    ]
    assert [one._address.query.token for one in (own, read)] == [job._address.query.token] * 2
    assert other.duplicate
    await check_withheld(users.partner, other, job)
    with pytest.raises(corgi.CorgiError, match="permission-denied"):
        await other.send("paid", 70)


async def test_unique_name_passes_to_the_next_user(users):
    await users.shop.submit(TOPIC, b"ada", unique="1", expires="1ms")
    await asyncio.sleep(0.01)
    job = await users.partner.submit(TOPIC, b"bob", unique="1")
    assert not job.duplicate
    await check_withheld(users.shop, await users.shop.submit(TOPIC, b"ada", unique="1"), job)


@pytest.mark.parametrize("key", [None, "ada"])
async def test_each_user_has_its_own_burst(users, key):
    async def submit(user, value):
        return await getattr(users, user).submit(TOPIC, value, key=key, timer_id="1", debounce="1h")

    jobs = [await submit(user, f"{user} {turn}") for turn in (1, 2) for user in ("shop", "partner")]
    timers = (await users.worker.timers.list(TOPIC)).next
    assert len(timers) == 2
    for timer in timers:
        await users.worker.jobs.run_now(timer.id, group="workers")
    await users.worker.run(lambda job: job.value, TOPIC, group="workers", until_idle=True)
    assert [await job.result(PATIENCE_S) for job in jobs] == [b"shop 2", b"partner 2"] * 2


async def test_burst_from_before_the_upgrade_continues(users, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(debouncing, "recorded_submitter", lambda *_: b"")
        await users.shop.submit(TOPIC, b"old", key="ada", debounce="1h")
    await users.shop.submit(TOPIC, b"new", key="ada", debounce="1h")
    assert len((await users.worker.timers.list(TOPIC)).next) == 1


async def test_cancelling_by_name_ends_every_burst(users):
    jobs = [await mq.submit(TOPIC, b"ada", timer_id="1", debounce="1h") for mq in (users.shop, users.partner)]
    await users.shop.timers.cancel("1", topic=TOPIC)
    assert [(await job.status()).state for job in jobs] == ["cancelled"] * 2
