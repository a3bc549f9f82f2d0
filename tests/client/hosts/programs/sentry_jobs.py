"""Jobs that fail in various ways. Prints their IDs, and the events that Sentry has got."""

import asyncio
import contextlib
import json
import logging
import os

import sentry_sdk
from sentry_sdk.integrations.asyncio import AsyncioIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

import corgi

app, events = corgi.App(os.environ["APP"]), []
THRICE = {"attempts": 3, "backoff": "1ms"}


class InMemory(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            error = event["exception"]["values"][-1]
            events.append({"type": error["type"], "handled": error["mechanism"]["handled"], **event.get("tags", {})})


@app.job(**THRICE)
async def coroutine() -> None:
    sentry_sdk.set_tag("customer", "ada")
    raise ZeroDivisionError


@app.job(**THRICE)
def plain() -> None:
    raise KeyError


@app.job(**THRICE)
async def changing(job: corgi.Context) -> None:
    raise ConnectionError if job.attempt == 1 else ValueError


@app.job()
async def unencodable() -> int:
    return object()


@app.job(attempts=1)
async def own_task() -> None:
    async def fail():
        raise IndexError

    await asyncio.create_task(fail())


@app.job(attempts=1)
async def escaping(job: corgi.Context) -> None:
    async def fail() -> None:
        raise OSError

    await asyncio.gather(job.step("fail", fail))


@app.job()
def catching(job: corgi.Context) -> None:
    with contextlib.suppress(TimeoutError):
        job.sync.wait_for("objection", str, timeout="10ms")


@app.job()
async def gathering(job: corgi.Context) -> None:
    await asyncio.gather(job.wait_for("objection", str, timeout="10ms"), return_exceptions=True)


async def fail(_):
    raise LookupError


async def main():
    async with corgi.connect() as mq:
        stop, ids = asyncio.Event(), {}
        options = {"dsn": "http://key@127.0.0.1/1", "transport": InMemory, "auto_enabling_integrations": False}
        sentry_sdk.init(**options)
        await mq.topics.create(topic := f"{app.name}-raw", kind="jobs")
        for name, run in {"handler": mq.run, "batch": mq.run_batches}.items():
            ids[name] = f"{topic}/0@{(await mq.publish(topic, b'')).offset}"
            await run(fail, topic, group="workers", until_idle=True, **THRICE)
        sentry_sdk.init(**options, integrations=[AsyncioIntegration(), LoggingIntegration(event_level=logging.ERROR)])
        worker = asyncio.create_task(app.run(mq, stop=stop))
        for name, function in app.functions.items():
            ids[name] = (job := await function.submit()).id
            with contextlib.suppress(corgi.JobFailed):
                await job.result(None)
        stop.set()
        await worker
    print(json.dumps([ids, events]))


asyncio.run(main())
