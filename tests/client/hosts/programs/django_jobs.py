"""Jobs with one attempt each, before and after PostgreSQL drops their connections. Prints the outcomes."""

import asyncio
import json
import os

import django
import psycopg
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction

import corgi
from corgi.client.hosts import django_connections

database = json.loads(os.environ["DATABASE"])
settings.configure(DATABASES={"default": database})
django.setup()
django_connections.PING_S = 0.0
app, outcomes = corgi.App(os.environ["APP"]), {}
paused, resumed = asyncio.Event(), asyncio.Event()


def query() -> int:
    with connection.cursor() as cursor:
        return cursor.execute("SELECT 1").fetchone()[0]


def drop_connections():
    with psycopg.connect(host=database["HOST"], port=database["PORT"], user=database["USER"], dbname="postgres") as own:
        own.execute(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE datname = %s", [database["NAME"]]
        )


plain = app.job("plain", attempts=1)(query)


@app.job(attempts=1)
async def orm() -> int:
    return await sync_to_async(query)()


@app.job(attempts=1)
async def step(job: corgi.Context) -> int:
    return await job.step("query", query)


@app.job(attempts=1)
async def thread() -> int:
    return await asyncio.to_thread(query)


@app.job(attempts=1)
def atomic() -> int:
    with transaction.atomic():
        return query() * query()


@app.job(attempts=1)
async def iterating() -> int:
    cursor = await sync_to_async(lambda: connection.chunked_cursor().execute("SELECT 1"))()
    paused.set()
    await resumed.wait()
    return (await sync_to_async(cursor.fetchone)())[0]


async def handler(message):
    return str(await sync_to_async(query)())


def plain_handler(message):
    return str(query())


async def outcome(submitting):
    try:
        return int(await (await submitting).result(None))
    except corgi.JobFailed as error:
        return str(error)


async def main(mq):
    stop = asyncio.Event()
    runs = [asyncio.create_task(app.run(mq, stop=stop))]
    submits = {function.topic.partition(".")[2]: function.submit for function in (plain, orm, step, thread, atomic)}
    for one in (handler, plain_handler):
        await mq.topics.create(topic := f"{app.name}-{one.__name__}", kind="jobs", results="1h")
        options = {"group": "workers", "attempts": 1, "threads": one is plain_handler, "stop": stop}
        runs.append(asyncio.create_task(mq.run(one, topic, **options)))
        submits[one.__name__] = lambda topic=topic: mq.submit(topic, b"")
    for name, submit in submits.items():
        before = await outcome(submit())
        drop_connections()
        outcomes[name] = [before, await outcome(submit())]
    waiting = asyncio.create_task(outcome(iterating.submit()))
    await paused.wait()
    beside = await outcome(orm.submit())
    resumed.set()
    outcomes["iterating"] = [beside, await waiting]
    stop.set()
    await asyncio.gather(*runs)
    print(json.dumps(outcomes))
