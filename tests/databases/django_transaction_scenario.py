"""A Django project whose flow takes transactions. ``test_job_transactions`` runs it in a new process."""

import asyncio
import json
import os
from contextlib import suppress
from importlib.util import find_spec

import django
import pymysql
from django.conf import settings
from django.core.management import call_command
from django.db import connection, connections, transaction

import corgi
from corgi.client.flows.replay.flow import Flow

if find_spec("MySQLdb") is None:
    pymysql.install_as_MySQLdb()
settings.configure(
    INSTALLED_APPS=["corgi.contrib.django.stored_outbox"],
    DATABASES={"default": json.loads(os.environ["SHOP_DATABASE"])},
)
django.setup()
app = corgi.App(os.environ["SHOP_NAME"])


def query(text, *values):
    with connection.cursor() as cursor:
        cursor.execute(text, values)
        return [row[0] for row in cursor.fetchall()] if cursor.description else None


def book(_connection, name) -> str:
    query("INSERT INTO seats VALUES (%s)", name)
    if name == "taken":
        raise LookupError(name)
    return name


@app.job()
def order(job: corgi.Context) -> str:
    first = job.sync.transaction("first", "default", book, "a")
    with suppress(LookupError):
        job.sync.transaction("failing", connection, book, "taken")
    return first


@app.job()
async def order_async(job: corgi.Context) -> str:
    return await job.transaction("first", "default", book, "b")


@app.job()
def nested(job: corgi.Context) -> None:
    with transaction.atomic():
        job.sync.transaction("first", "default", book, "c")


def book_with_a_failing_handler(database, name) -> str:
    transaction.on_commit(lambda: 1 / 0)
    return book(database, name)


def book_and_roll_back(database, name) -> str:
    book(database, name)
    transaction.set_rollback(True)  # as Django does for an error that the work catches
    return name


@app.job()
def failing_handler(job: corgi.Context) -> str:
    with suppress(ZeroDivisionError):
        return job.sync.transaction("first", "default", book_with_a_failing_handler, "d")
    return "compensated"


@app.job(attempts=1)
def rolled_back(job: corgi.Context) -> str:
    return job.sync.transaction("first", "default", book_and_roll_back, "e")


async def exit_before_the_journal(flow, *entries, update=Flow.update, **options):
    if entries:
        os._exit(7)
    await update(flow, **options)


async def run_until_killed():
    Flow.update = exit_before_the_journal
    await order.submit(dedup_id="order")
    await app.run()


async def finish():
    jobs = [await order.submit(dedup_id="order"), await order_async.submit(), await nested.submit()]
    jobs += [await failing_handler.submit(), await rolled_back.submit()]
    stop = asyncio.Event()
    worker = asyncio.create_task(app.run(stop=stop))
    outcomes = await asyncio.gather(*[job.result() for job in jobs], return_exceptions=True)
    stop.set()
    await worker
    assert outcomes[:2] == ["a", "b"], outcomes
    assert "already has a transaction" in outcomes[2].error
    assert outcomes[3] == "d", outcomes
    assert isinstance(outcomes[4], corgi.JobFailed), outcomes


if __name__ == "__main__":
    call_command("migrate", verbosity=0)
    query("CREATE TABLE seats (name varchar(20))")
    connections.close_all()
    if connection.vendor == "sqlite":  # a killed worker's job waits for seconds
        if os.fork() == 0:
            asyncio.run(run_until_killed())
        assert os.waitstatus_to_exitcode(os.wait()[1]) == 7
        assert query("SELECT name FROM seats") == ["a"]
    asyncio.run(finish())
    assert sorted(query("SELECT name FROM seats")) == ["a", "b", "d"]
    assert query("SELECT id FROM corgi_stored_outbox") == []
