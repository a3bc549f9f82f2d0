"""A Django project with an outbox, and checks on it. ``test_django_outbox`` runs ``check`` in a new process.

``OUTBOX_DATABASE`` has the settings of its database as JSON, and ``OUTBOX_PREFIX`` the prefix of its topics.
"""

import json
import os
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from importlib.util import find_spec

import django
import pymysql
import pytest
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import DatabaseError, connection, connections, transaction
from django.utils import timezone

import corgi
from corgi.contrib.jobs.workers import TIMEOUTS
from corgi.contrib.outbox import messages
from waiting import PATIENCE_S, eventually_sync

PREFIX = os.environ["OUTBOX_PREFIX"]
OTHER_CLIENTS = "backend_type = 'client backend' AND pid <> pg_backend_pid()"
TIMEOUTS.update(dict.fromkeys(TIMEOUTS, PATIENCE_S))
if find_spec("MySQLdb") is None:  # mysqlclient has no wheels
    pymysql.install_as_MySQLdb()
settings.configure(
    INSTALLED_APPS=["corgi.contrib.django", "corgi.contrib.django.outbox"],
    DATABASES={"default": json.loads(os.environ["OUTBOX_DATABASE"])},
    TASKS={"default": {"BACKEND": "corgi.contrib.django.CorgiBackend", "OPTIONS": {"OUTBOX": True, "PREFIX": PREFIX}}},
)
django.setup()

from corgi.contrib.django.framework import exceptions, signals, tasks  # noqa: E402 - it reads the settings
from corgi.contrib.django.outbox.relaying import RelayThread  # noqa: E402
from corgi.contrib.django.outbox.statements import Statements  # noqa: E402
from corgi.contrib.django.worker import Worker  # noqa: E402

messages.prepare = partial(messages.prepare, check_after_s=0.1)
ran = []


@tasks.task
def note(text):
    ran.append(text)


@tasks.task
def note_later(text):
    with transaction.atomic():
        note.enqueue(text)


def check(part):
    call_command("migrate", verbosity=0)
    with corgi.connect_sync(request_timeout=PATIENCE_S) as mq:
        globals()[f"check_{part}"](mq)
    connection.close()


@contextmanager
def working():
    worker = Worker(note.get_backend(), ["default"], 1)
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    yield
    worker.stop()
    thread.join()


def finish(mq):
    """Wait, while a worker runs, until every message has ended and its task has run. Return the tasks' notes."""
    rows = apps.get_model("corgi_outbox", "OutboxRow").objects.exclude(producer="")
    eventually_sync(lambda: not [one for one in mq.transactions() if one.name.startswith(PREFIX)] and not rows.exists())
    last = note.using(priority=-100).enqueue("last")
    eventually_sync(lambda: note.get_result(last.id).is_finished)
    notes = ran[:-1]
    ran.clear()
    return notes


def check_transactions(mq):
    call_command("makemigrations", "corgi_outbox", check=True, verbosity=0)
    enqueued = []
    signals.task_enqueued.connect(lambda task_result, **_: enqueued.append(task_result.id), weak=False)
    with transaction.atomic():
        dropped = note.enqueue("rolled back")
        transaction.set_rollback(True)
    with transaction.atomic():
        low = note.using(priority=-1).enqueue("low")
        with suppress(ValueError), transaction.atomic():
            note.enqueue("inner block")
            raise ValueError
        high = note.using(priority=100).enqueue("high")
        assert enqueued == []
    assert (enqueued, note.get_result(low.id).status) == ([low.id, high.id], "READY")
    with transaction.atomic():
        savepoint = transaction.savepoint()
        note.enqueue("savepoint that on_commit does not notice")
        transaction.savepoint_rollback(savepoint)
    if connection.vendor == "postgresql":
        with transaction.atomic():
            note.enqueue("COMMIT of a failed transaction")
            with suppress(DatabaseError), connection.cursor() as cursor:
                cursor.execute("SELECT 1 / 0")
    with working():
        assert finish(mq) == ["high", "low"]
        with suppress(exceptions.TaskResultDoesNotExist):
            raise AssertionError(note.get_result(dropped.id))
        if connection.vendor == "postgresql":  # the relay, which sends the next task, has to connect again
            with connection.cursor() as cursor:
                cursor.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {OTHER_CLIENTS}")
        transaction.set_autocommit(False)
        note.enqueue("manual transaction")
        transaction.commit()
        transaction.set_autocommit(True)
        note_later.enqueue("from a task")
        eventually_sync(lambda: len(ran) == 2)
        assert sorted(finish(mq)) == ["from a task", "manual transaction"]
    for topic in (f"{PREFIX}.default", f"{PREFIX}-results"):
        mq.topics.delete(topic)
        with transaction.atomic():
            assert note.enqueue("after a deletion")
        assert mq.topics.describe(topic)


def check_pool(mq):
    with transaction.atomic():
        note.enqueue("first of the process")
    check_search_path()
    connection.close()
    with working():
        eventually_sync(lambda: ran and not [one for one in mq.transactions() if one.name.startswith(PREFIX)])
        with transaction.atomic():
            note.enqueue("beside the relay")
        connection.close()
        eventually_sync(lambda: len(ran) == 2)
    connection.close_pool()
    relay = RelayThread(note.get_backend().outbox)
    assert relay.has_caught_up(PATIENCE_S)
    assert connection.pool.closed  # a fork would share its connections
    relay.stop()


def check_open_transaction(mq):
    def request(text):
        with transaction.atomic():
            note.enqueue(text)
        connection.close()

    with working(), ThreadPoolExecutor(3) as threads:
        with transaction.atomic():
            note.enqueue("rolled back")
            list(threads.map(request, "abcdefgh"))
            assert threads.submit(Statements("default").oldest, f"{PREFIX}-outbox", 10).result() == []
            transaction.set_rollback(True)
        assert sorted(finish(mq)) == list("abcdefgh")


def check_delays(mq):
    due = timezone.now() + timedelta(seconds=1)
    with transaction.atomic():
        soon = note.using(run_after=due).enqueue("soon")
        note.using(run_after=due + timedelta(days=90)).enqueue("far")
    with working():
        eventually_sync(lambda: note.get_result(soon.id).is_finished)
        assert note.get_result(soon.id).started_at >= due
        assert finish(mq) == ["soon"]
        eventually_sync(lambda: mq.queues.stats(f"{PREFIX}.default", group="workers").waiting == 1)
        [job] = mq.jobs.list(f"{PREFIX}.default", group="workers", state="waiting").items
        mq.jobs.run_now(job.id, group="workers")
        eventually_sync(lambda: ran == ["far"])


def check_tables(mq):
    with transaction.atomic():
        note.enqueue("before the flush")
    call_command("flush", interactive=False, verbosity=0)
    with transaction.atomic():
        note.enqueue("after the flush")
    with transaction.atomic():
        note.enqueue("rolled back")
        [message_id, *_] = [one.id for one in mq.transactions() if one.name.startswith(PREFIX)]
        transaction.set_rollback(True)
    assert Statements("default").is_abandoned(message_id)
    if connection.vendor == "postgresql":
        check_search_path()
        check_concurrent_transactions()
    elif connection.vendor == "sqlite":
        check_savepoint_without_begin()
    with working():
        assert finish(mq) == ["before the flush", "after the flush"]
    check_copy(message_id)


def check_search_path():
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("CREATE SCHEMA tenant")
        cursor.execute("CREATE TABLE tenant.corgi_outbox (LIKE corgi_outbox INCLUDING ALL)")
        cursor.execute("SET LOCAL search_path = tenant, public")
        with pytest.raises(Exception, match="search_path"):
            note.enqueue("in a table that no worker reads")
        cursor.execute("DROP TABLE tenant.corgi_outbox")
        note.enqueue("in the shared table")
        transaction.set_rollback(True)


def check_concurrent_transactions():
    """Reading the table would take predicate locks, with which serializable transactions conflict."""
    with transaction.atomic():
        Statements("default").identity()
    with transaction.atomic(), connection.cursor() as cursor:
        note.enqueue("rolled back")
        cursor.execute("SELECT count(*) FROM pg_locks WHERE mode = 'SIReadLock' AND pid = pg_backend_pid()")
        assert cursor.fetchone() == (0,)
        transaction.set_rollback(True)


def check_savepoint_without_begin():
    transaction.set_autocommit(False)
    with transaction.atomic(), pytest.raises(Exception, match="savepoint"):
        note.enqueue("committed by the release of the savepoint")
    transaction.rollback()
    transaction.set_autocommit(True)


def check_copy(message_id):
    original = connection.settings_dict["NAME"]
    if connection.vendor == "postgresql":
        name = PREFIX
        with connection.cursor() as cursor:
            cursor.execute(f'CREATE DATABASE "{name}" TEMPLATE {original}')
    elif connection.vendor == "mysql":
        name = f"copy_{PREFIX}"
        with connection.cursor() as cursor:
            cursor.execute(f"CREATE DATABASE {name}")
            cursor.execute(f"CREATE TABLE {name}.corgi_outbox LIKE corgi_outbox")
            cursor.execute(f"INSERT INTO {name}.corgi_outbox SELECT * FROM corgi_outbox")
    else:
        name = shutil.copy(original, f"{original}.copy")
    connections.settings["copy"] = connection.settings_dict | {"NAME": name}
    assert not Statements("copy").is_abandoned(message_id)
    connections["copy"].close()


STEPS = ("inserted", "prepared", "committed", "status sent", "sent")


@contextmanager
def stopped_at(step):
    program = f"import django_outbox_scenario as scenario; scenario.enqueue_and_stop({step!r})"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"stopped\n"
            yield process
        finally:
            process.kill()


def check_kills(mq):
    for step in STEPS:
        with stopped_at(step):
            pass
    call_command("corgi_worker", burst=True, threads=1)
    with working():
        assert sorted(finish(mq)) == sorted(STEPS[2:])


def check_pauses(mq):
    checked, is_abandoned = threading.Event(), Statements.is_abandoned
    Statements.is_abandoned = lambda *arguments: checked.set() or is_abandoned(*arguments)
    with working():
        for step in STEPS:
            checked.clear()
            with stopped_at(step) as process:
                if step == "prepared":
                    assert checked.wait(PATIENCE_S)
                elif step != "inserted":
                    eventually_sync(lambda: ran)
                process.communicate(timeout=PATIENCE_S)
            assert (process.returncode, finish(mq)) == (0, [step])


def enqueue_and_stop(wanted):
    """Enqueue a task, and stop at a step until standard input ends."""

    def reach(step):
        if step == wanted:
            sys.stdout.write("stopped\n")
            sys.stdout.flush()
            sys.stdin.read()

    add, commit, steps = Statements.add, messages.commit, iter(("status sent", "sent"))

    async def commit_and_stop(*arguments):
        result = await commit(*arguments)
        reach(next(steps))
        return result

    Statements.add = lambda *arguments: add(*arguments) or reach("inserted")
    messages.commit = commit_and_stop
    with transaction.atomic():
        transaction.on_commit(partial(reach, "committed"))
        note.enqueue(wanted)
        reach("prepared")
    connection.close()
