"""An app with a job of one customer in each state, for the tests of finding and steering jobs."""

import asyncio
import contextlib

import corgi
from waiting import eventually

CUSTOMER = "\"'><img src=x>{{7*7}}&a=b#"
TASK_ID = "6f1c0e1e-8d0b-4a57-9d55-0c7a4f0f2b11"


@contextlib.asynccontextmanager
async def bookings(mq):
    """Run the app, and yield its jobs by what they do. A second attempt of "dead" succeeds."""
    app, stop, failed = corgi.App("travel"), asyncio.Event(), set()

    @app.job(backoff="1h", backoff_max="1h", key_concurrency=10)
    async def pay(kind: str, job: corgi.Context) -> str:
        if kind == "waiting":
            await job.sleep("clearing", "2d")
        if kind in ("retrying", "dead") and kind not in failed:
            failed.add(kind)
            raise (corgi.FinalError if kind == "dead" else OSError)(f"no answer for {CUSTOMER}")
        return "paid"

    @app.job(key_concurrency=10, attempts=1)
    async def book(kind: str, job: corgi.Context) -> bool:
        await job.step("reserve", asyncio.sleep, 0.1, "seat", returns=str)
        await job.call_all("payment", pay, ["succeeded", kind])
        return await job.wait_for("approval", bool, timeout="7d")

    await app.run(mq, until_idle=True)
    await mq.topics.create("celery", kind="jobs", partitions=1)
    await mq.groups.create("workers", "celery")
    await mq.publish("celery", b"[[7], {}, {}]", headers={"task": "mail.send", "id": TASK_ID}, delay="1d")
    jobs = {
        "approval": await mq.submit("travel.book", "succeeded", key=CUSTOMER, name="booking-7"),
        "parent": await mq.submit("travel.book", "waiting", key=CUSTOMER),
        "dead": await mq.submit("travel.book", "dead", key=CUSTOMER),
        "retrying": await mq.submit("travel.pay", "retrying", key=CUSTOMER),
        "sleeping": await mq.submit("travel.pay", "waiting", key=CUSTOMER),
        "delayed": await mq.submit("travel.pay", "succeeded", key=CUSTOMER, delay="2d"),
    }

    async def are_at_rest():
        statuses = [await job.status() for job in jobs.values()]
        states = ["waiting", "waiting", "dead", "retrying", "waiting", "delayed"]
        if [status.state for status in statuses] != states or statuses[0].steps[-1].name != "approval":
            return False
        return statuses[1].steps[-1].children[0].state == "succeeded"

    worker = asyncio.create_task(app.run(mq, stop=stop))
    try:
        await eventually(are_at_rest)
        yield jobs
    finally:
        stop.set()
        await worker
