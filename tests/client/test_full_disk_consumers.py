"""Every kind of the SDK's consumers joins, works and settles on full disks, wherever its topics are placed."""

import asyncio
from random import Random

import pytest

import corgi
from corgi.base.jobs.job_headers import RETRY_OF
from corgi.base.limits import KIB
from corgi.broker.storage.disk_space import DiskSpace
from corgi.client.publish.transactions import Identity, TwoPhases
from queue_transaction_support import OpenTransaction, create_placed

pytestmark = [
    pytest.mark.long,
    pytest.mark.virtual_cluster(nodes=3, groups=2, segment_bytes=256 * KIB, snapshot_segments=1),
]

FILLER = Random(1).randbytes(8 * KIB)
GROUP = "workers"
JOBS = [b"good", b"flaky", b"poison"]
LETTER = {"corgi-topic": b"jobs", "corgi-error": b"poison"}
KINDS = pytest.mark.parametrize("queues", [True, False], ids=["queue", "plain"])
PLACEMENTS = pytest.mark.parametrize("together", [True, False], ids=["together", "apart"])


async def connect(cluster, *, queues=True, **settings):
    """Return a client of a cluster with small disks, whose topic "jobs" holds JOBS."""
    await asyncio.sleep(1)  # for the first writes of the new cluster
    for computer in cluster.nodes.computers.values():
        computer.disk.segments_max = 2  # without a spare, so that the reserve can be spent
    mq = await corgi.connect(cluster.servers, publish_timeout="2s", request_timeout="6s")
    await mq.topics.create("filler", partitions=1)
    await mq.topics.create("jobs", partitions=1, queues=queues, **settings)
    for job in JOBS:
        await mq.publish("jobs", job, key="key")
    return mq


async def code_of(call):
    try:
        await call
    except corgi.CorgiError as error:
        return error.code
    return "ok"


async def repeat_until_refused(call):
    for number in range(2000):
        if (code := await code_of(call(number))) != "ok":
            assert code == "disk-full"
            return
    raise AssertionError("the disks took everything")


async def fill(mq, value=FILLER, headers=None):
    async with corgi.connect(mq.servers, publish_timeout="2s") as producer:
        await repeat_until_refused(lambda _: producer.publish("filler", value, headers=headers))


async def spend_results_part(mq):
    await fill(mq)
    await fill(mq, FILLER[: 4 * KIB], LETTER)


async def spend_reserve(mq):
    await fill(mq)
    await repeat_until_refused(lambda n: mq.schedules.put("tick", "filler", FILLER + b"%d" % n, cron="0 0 1 1 *"))
    await asyncio.sleep(1)


async def until(check):
    for _ in range(60):
        if await check():
            return
        await asyncio.sleep(0.5)
    raise AssertionError("the condition did not become true")


async def values(mq, topic):
    if topic not in [one.name for one in await mq.topics.list()]:
        return []
    return [message.value async for message in mq.replay(topic)]


async def holds(mq, topic, expected):
    async def check():
        return sorted(await values(mq, topic)) == sorted(expected)

    await until(check)


async def is_drained(mq):
    async def check():
        return (await mq.groups.describe(GROUP)).lag == 0

    await until(check)


def work(message):
    if message.value == b"poison" or (message.value == b"flaky" and message.attempt == 1):
        raise ValueError("it failed")


def judge(message):
    if message.value == b"poison":
        return message.reject("it failed")
    return message.retry() if message.value == b"flaky" and message.attempt == 1 else message.ack()


async def run(mq, **options):
    async def handle(message):
        work(message)

    await mq.run(handle, "jobs", group=GROUP, attempts=2, **options)


async def acknowledge(mq):
    await mq.run(lambda _: asyncio.sleep(0), "jobs", group=GROUP)


async def run_batches(mq, **options):
    async def handle(messages):
        for message in messages:
            judge(message)

    await mq.run_batches(handle, "jobs", group=GROUP, attempts=2, **options)


async def run_exactly_once(mq, **options):
    await run(mq, semantics="exactly_once", **options)


async def run_with_retry_topic(mq, **options):
    await run(mq, retry="topic", order="none", **options)


async def subscribe(mq, **options):
    async with mq.subscribe("jobs", group=GROUP, **options) as messages:
        async for message in messages:
            judge(message)


async def read_queue(mq):
    async with mq.queue("jobs", "key", group=GROUP) as messages:
        async for message in messages:
            judge(message)


async def receive(mq):
    async with mq.receiver("jobs", group=GROUP) as receiver:
        while True:
            for message in await receiver.receive(10, 60):
                await judge(message)


async def lease(mq):
    while True:
        for job in await mq.leases.receive("jobs", group=GROUP, wait="20s"):
            is_retried = job.message.value == b"flaky" and job.attempt == 1
            action = "reject" if job.message.value == b"poison" else "retry" if is_retried else "ack"
            assert not any(await mq.leases.settle("jobs", [corgi.Verdict(job.receipt, action)]))


@pytest.fixture
def start():
    tasks = []
    yield lambda coroutine: tasks.append(asyncio.ensure_future(coroutine))
    assert not [task.exception() for task in tasks if task.done() and not task.cancelled()]


@pytest.mark.parametrize("consume", [run, run_batches, run_exactly_once, read_queue, receive, lease])
async def test_queue_consumer_drains(virtual_cluster, start, consume):
    mq = await connect(virtual_cluster)
    await fill(mq)
    start(consume(mq))
    await holds(mq, "jobs.dead.workers", [b"poison"])
    await is_drained(mq)


@pytest.mark.parametrize("consume", [run, run_batches, run_exactly_once, run_with_retry_topic, subscribe])
async def test_plain_consumer_drains(virtual_cluster, start, consume):
    mq = await connect(virtual_cluster, queues=False)
    await fill(mq)
    start(consume(mq, start="earliest"))
    await holds(mq, "jobs.dead.workers", [b"poison"])
    await is_drained(mq)


async def test_postponed_job_drains_with_progress_and_result(virtual_cluster, start):
    mq = await connect(virtual_cluster, results="1h", keyless=True)
    job = await mq.submit("jobs", b"submitted")
    await fill(mq)
    postponed = set()

    async def handle(message):
        if message.offset not in postponed:
            postponed.add(message.offset)
            return message.postpone("5s")
        message.progress(50)
        await asyncio.sleep(2)
        return b"done"

    start(mq.run(handle, "jobs", group=GROUP, results=True))
    assert await job.result(timeout="60s") == b"done"


# -- placement ---------------------------------------------------------------------------------------------------------


@KINDS
@PLACEMENTS
@pytest.mark.parametrize("batches", [1, 3])
async def test_exactly_once_results_are_stored(virtual_cluster, start, queues, together, batches):
    mq = await connect(virtual_cluster, queues=queues)
    target = await create_placed(mq, "jobs", together=together, max_batch_bytes=KIB)
    await fill(mq)
    result = FILLER[:700]

    async def handle(message, tx):
        for _ in range(batches):
            tx.publish(target, result)

    options = {} if queues else {"start": "earliest"}
    start(mq.run(handle, "jobs", group=GROUP, semantics="exactly_once", **options))
    await holds(mq, target, [result] * batches * len(JOBS))
    await is_drained(mq)


@PLACEMENTS
async def test_transaction_without_an_input_is_refused(virtual_cluster, together):
    mq = await connect(virtual_cluster, queues=False)
    target = await create_placed(mq, "jobs", together=together, max_batch_bytes=KIB)
    await fill(mq)

    async def publish():
        async with mq.atomic() as transaction:
            transaction.publish("jobs", b"new")
            transaction.publish(target, b"new")

    assert await code_of(publish()) == "disk-full"
    assert await code_of(OpenTransaction(mq).publish(target, b"key")) == "disk-full"
    assert await mq.topics.offsets(target) == {0: 0}


@PLACEMENTS
async def test_redrive_topic_gets_its_letters(virtual_cluster, start, together):
    mq = await connect(virtual_cluster)
    target = await create_placed(mq, "jobs", together=together, queues=True)
    await mq.topics.alter("jobs", redrive_topic=target, redrive_attempts=2, cleanup="settled", cleanup_groups=[GROUP])
    await fill(mq)
    start(lease(mq))
    await holds(mq, target, [b"poison"])


@pytest.mark.parametrize("name", ["jobs.dead.eu", "jobs.retry.eu"])
async def test_name_of_a_retry_topic_gives_no_access_to_the_reserve(virtual_cluster, name):
    mq = await connect(virtual_cluster)
    await mq.topics.create(name, partitions=1)
    await fill(mq)
    assert await code_of(mq.publish(name, b"new")) == "disk-full"


# -- timers ------------------------------------------------------------------------------------------------------------


# In smaller segments, the values in flight can use up the part of the reserve that due timers get.
@pytest.mark.virtual_cluster(nodes=3, groups=2, segment_bytes=1024 * KIB, snapshot_segments=1)
async def test_accepted_messages_are_published(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.publish("jobs", b"delayed", key="key", delay="30s")
    prepared = await mq.prepare("jobs", b"prepared", key="key", producer="shop")
    await fill(mq)
    await prepared.commit()
    await holds(mq, "jobs", [*JOBS, b"delayed", b"prepared"])


@pytest.mark.parametrize("options", [{}, {"delay": "5s"}], ids=["now", "delayed"])
async def test_retry_of_a_framework_is_published(virtual_cluster, options):
    mq = await connect(virtual_cluster)
    await fill(mq)
    await mq.publish("jobs", b"again", key="key", headers={RETRY_OF: b"jobs/0@0"}, **options)
    await holds(mq, "jobs", [*JOBS, b"again"])


async def await_timer(mq):
    await mq.publish("jobs", b"due", key="key", delay="20s")
    await spend_results_part(mq)
    return "jobs", b"due"


async def await_schedule(mq):
    await mq.schedules.put("minutely", "jobs", b"due", key="key", cron="* * * * *")
    await fill(mq)
    return "jobs", b"due"


async def await_expiry(mq):
    await mq.publish("jobs", b"expired", key="other", expires="1s")
    await mq.topics.alter("jobs", queue_dead_letters=True)
    await spend_results_part(mq)
    return "jobs.dead.workers", b"expired"


async def await_letter(mq):
    await spend_results_part(mq)
    return "jobs.dead.workers", b"poison"


@pytest.mark.parametrize(
    ("prepare", "consume"),
    [
        (await_timer, None),
        (await_schedule, None),
        (await_expiry, acknowledge),
        (await_letter, run),
        (await_letter, receive),
    ],
)
async def test_waiting_write_backs_off_and_resumes(virtual_cluster, start, monkeypatch, prepare, consume):
    mq = await connect(virtual_cluster)
    topic, value = await prepare(mq)
    if consume:
        start(consume(mq))
    await asyncio.sleep(60)
    admits, attempts = DiskSpace.admits, []

    def counted(self, *arguments, **options):
        attempts.append(admits(self, *arguments, **options))
        return attempts[-1]

    monkeypatch.setattr(DiskSpace, "admits", counted)
    await asyncio.sleep(10)
    assert attempts.count(False) <= 6
    assert value not in await values(mq, topic)
    await mq.topics.delete("filler")
    await asyncio.sleep(20)
    assert value in await values(mq, topic)


# -- a spent reserve ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
async def test_open_transaction_ends_on_a_spent_reserve(virtual_cluster, commit):
    mq = await connect(virtual_cluster)
    transaction = OpenTransaction(mq)
    await transaction.publish("jobs", b"key", value=b"open")
    prepared = await mq.prepare("jobs", b"prepared", key="key", producer="shop")
    await spend_reserve(mq)
    steps = transaction._steps
    await (transaction.commit() if commit else steps._abort(steps._next(transaction._identity)))
    await prepared.rollback()
    assert await values(mq, "jobs") == [*JOBS, *[b"open"] * commit]
    assert await mq.transactions() == []


@pytest.mark.parametrize("consume", [None, "worker", "lease"])
@pytest.mark.parametrize("key", [None, "key"])
async def test_purge_works_on_a_spent_reserve(virtual_cluster, start, consume, key):
    mq = await connect(virtual_cluster)
    await mq.groups.create(GROUP, "jobs")
    await mq.publish("jobs", b"later", key="key", delay="1h")
    if consume == "worker":
        start(mq.run(lambda _: asyncio.sleep(3600), "jobs", group=GROUP))
    elif consume == "lease":
        await mq.leases.receive("jobs", group=GROUP, wait="10s", lease="1h")
    await spend_reserve(mq)
    if key:
        await mq.queues.purge("jobs", key, group=GROUP)
    else:
        await mq.queues.purge_all("jobs", group=GROUP, delayed=False)
    stats = await mq.queues.stats("jobs", group=GROUP)
    assert (stats.ready, stats.delayed) == (0, 1)
    await mq.topics.trim("jobs", {0: len(JOBS)})


async def test_consumers_are_told_that_the_reserve_is_spent(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.groups.create(GROUP, "jobs")
    await spend_reserve(mq)

    calls = {
        "lease": mq.leases.receive("jobs", group=GROUP, wait="10s"),
        "pause": mq.queues.pause("jobs", group=GROUP),
        "cancel": mq.jobs.cancel("jobs/0@1", group=GROUP),
    }
    assert {name: await code_of(call) for name, call in calls.items()} == dict.fromkeys(calls, "disk-full")


async def join(mq):
    async with mq.subscribe("filler", group=GROUP) as messages:
        await anext(messages)


@pytest.mark.parametrize("consume", [run, join])
async def test_consumer_logs_that_it_waits_for_space(virtual_cluster, start, caplog, consume):
    mq = await connect(virtual_cluster)
    await spend_reserve(mq)
    start(consume(mq))
    await asyncio.sleep(10)
    assert caplog.text.count("a consumer waits for disk space") == 1


async def test_routine_writes_leave_the_part_for_deletions(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.users.add("shop", password=None)
    token = await mq.tokens.create("shop")
    await spend_reserve(mq)
    await mq.tokens.revoke(token.id)
    assert await code_of(mq.tokens.create("shop")) == "disk-full"
    assert await code_of(TwoPhases(mq._shell).begin(Identity("shop"))) == "disk-full"
