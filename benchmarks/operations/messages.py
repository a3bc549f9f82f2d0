"""Messages and jobs through the asynchronous and the blocking SDK."""

import asyncio

import corgi
from operations.bench import Bench, case
from operations.calls import SMALL, WORKERS, count, each, echo, nothing


@case(3000)
async def sdk_messages(b: Bench, mq: corgi.Corgi, n: int) -> None:
    for topic, kind in {"plain": "stream", "jobs": "jobs", "keyed": "jobs", "later": "jobs", "once": "jobs"}.items():
        await mq.topics.create(topic, kind=kind)
    with b.row("sdk publish", n):
        await each(n, lambda i: mq.publish("plain", SMALL))
    with b.row("sdk publish_many", n * 5):
        await mq.publish_many("plain", [SMALL] * n * 5)
    with b.row("sdk replay", n * 6):
        assert await count(mq.replay("plain")) == n * 6
    with b.row("sdk publish, dedup_id", n):
        await each(n, lambda i: mq.publish("once", SMALL, dedup_id=str(i)))
    await mq.publish_many("jobs", [SMALL] * n)
    with b.row("sdk run", n):
        await mq.run(nothing, "jobs", until_idle=True, start="earliest", **WORKERS)
    await mq.publish_many("keyed", [(str(i), SMALL) for i in range(n)])
    with b.row("sdk run, a key each", n):
        await mq.run(nothing, "keyed", until_idle=True, start="earliest", **WORKERS)
    await mq.run(nothing, "later", until_idle=True, **WORKERS)
    with b.row("sdk publish, delay", n):
        await each(n, lambda i: mq.publish("later", SMALL, delay="1h"))
    await b.call("sdk timers.page", lambda: mq.timers.page("later"))
    await b.get("console /scheduled", "/scheduled")
    with b.row("sdk run_all_now and run", n):
        await mq.jobs.run_all_now("later", **WORKERS)
        await mq.run(nothing, "later", until_idle=True, start="earliest", **WORKERS)


@case(2000)
async def sdk_jobs(b: Bench, mq: corgi.Corgi, n: int) -> None:
    await mq.topics.create("tasks", kind="tasks")
    with b.row("sdk submit", n):
        jobs = await each(n, lambda i: mq.submit("tasks", SMALL))
    with b.row("sdk status, ready", n):
        await each(jobs, lambda job: job.status())
    with b.row("sdk run, results", n):
        await mq.run(echo, "tasks", results=True, until_idle=True, **WORKERS)
    with b.row("sdk result", n):
        await each(jobs, lambda job: job.result())
    await b.call("sdk jobs.finished", lambda: mq.jobs.finished("tasks", **WORKERS))
    await b.call("sdk jobs.finished, dead", lambda: mq.jobs.finished("tasks", state="dead", **WORKERS))
    await b.call("sdk trace of a job", lambda: mq.trace(jobs[n // 2].id))
    await b.get("console /queues/finished", "/queues/finished", topic="tasks", **WORKERS)
    jobs = await each(n // 4, lambda i: mq.submit("tasks", SMALL))
    with b.row("sdk cancel", len(jobs)):
        await each(jobs, lambda job: job.cancel())
    jobs = await each(n, lambda i: mq.submit("tasks", SMALL))
    with b.row("sdk run, all callers waiting", n):
        waiting = asyncio.gather(*[job.result(None) for job in jobs])
        await mq.run(echo, "tasks", results=True, until_idle=True, **WORKERS)
        await waiting


@case(500)
async def blocking(b: Bench, mq: corgi.Corgi, n: int) -> None:
    await mq.topics.create("plain")
    await mq.topics.create("tasks", kind="tasks")
    with b.row("sdk publish, one caller", n):
        await each(n, lambda i: mq.publish("plain", SMALL), 1)

    def measure() -> None:
        with corgi.connect_sync() as sync:
            with b.row("blocking publish", n):
                for _ in range(n):
                    sync.publish("plain", SMALL)
            sync.publish_many("plain", [SMALL] * n * 18)
            with b.row("blocking replay", n * 20):
                assert sum(1 for _ in sync.replay("plain")) == n * 20
            with b.row("blocking submit", n):
                jobs = [sync.submit("tasks", SMALL) for _ in range(n)]
            with b.row("blocking run, results", n):
                sync.run(lambda message: message.value, "tasks", results=True, until_idle=True, **WORKERS)
            with b.row("blocking result", n):
                for job in jobs:
                    job.result()

    await asyncio.to_thread(measure)


@case(2000)
async def tables(b: Bench, mq: corgi.Corgi, n: int) -> None:
    for partitions in (1, 32):
        topic = f"table{partitions}"
        await mq.topics.create(topic, cleanup="compact", partitions=partitions)
        await mq.publish_many(topic, [(f"k{i % (n // 4 + 1)}", SMALL) for i in range(n)])
        await b.call(f"get, {partitions} partitions", lambda: mq.get(topic, "k0"))
