"""A Django project with a stored outbox. ``test_stored_outbox`` runs ``check`` in a new process."""

import asyncio
import json
import os
from contextlib import closing
from datetime import timedelta
from importlib.util import find_spec
from io import StringIO
from tempfile import NamedTemporaryFile, TemporaryDirectory
from unittest.mock import patch

import django
import pymysql
import pytest
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.utils import timezone

import corgi
from corgi.contrib.django.outbox.search_path import unpooled
from corgi.contrib.jobs import process_client
from corgi.contrib.jobs.workers import TIMEOUTS
from corgi.contrib.stored_outbox import relay
from waiting import PATIENCE_S, eventually_sync

PREFIX = os.environ["OUTBOX_PREFIX"]
OPTIONS = {"STORED_OUTBOX": True, "PREFIX": PREFIX}
BACKEND = "corgi.contrib.django.CorgiBackend"
DIRECTORY = TemporaryDirectory()
OTHER_DATABASE = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{DIRECTORY.name}/other"}
TIMEOUTS.update(dict.fromkeys(TIMEOUTS, PATIENCE_S))
if find_spec("MySQLdb") is None:
    pymysql.install_as_MySQLdb()
settings.configure(
    INSTALLED_APPS=["corgi.contrib.django", "corgi.contrib.django.stored_outbox"],
    DATABASES={"default": json.loads(os.environ["OUTBOX_DATABASE"]), "other": OTHER_DATABASE},
    TASKS={
        "default": {"BACKEND": BACKEND, "OPTIONS": OPTIONS},
        "quiet": {"BACKEND": BACKEND, "OPTIONS": OPTIONS | {"RELAY": False}},
        "other": {"BACKEND": BACKEND, "OPTIONS": OPTIONS | {"DATABASE": "other"}},
        "down": {"BACKEND": BACKEND, "OPTIONS": OPTIONS | {"URL": os.environ["OUTBOX_DOWN"]}},
    },
)
django.setup()

from corgi.contrib.django.backend import CorgiBackend  # noqa: E402
from corgi.contrib.django.framework import exceptions, tasks  # noqa: E402 - it reads the settings

ran = []


@tasks.task
def note(text):
    ran.append(text)


@tasks.task
def follow_up():
    assert follow_up.get_backend().stored_outbox.relay().flush(PATIENCE_S)  # it has found no rows
    note.using(backend="quiet").enqueue("follow-up")


def unsent(backend="default"):
    call_command("corgi_outbox", "status", backend=backend, stdout=(output := StringIO()))
    return json.loads(output.getvalue())["unsent"]


def check_search_path():
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("CREATE SCHEMA tenant")
        cursor.execute("CREATE TABLE tenant.corgi_stored_outbox (LIKE corgi_stored_outbox INCLUDING ALL)")
        cursor.execute("SET LOCAL search_path = tenant, public")
        with pytest.raises(Exception, match="search_path"):
            note.enqueue("in a table that no relay reads")
        cursor.execute("DROP TABLE tenant.corgi_stored_outbox")
        note.enqueue("in the shared table")
        transaction.set_rollback(True)


def check_burst():
    call_command("corgi_outbox", "confirm")
    follow_up.enqueue()
    with patch.object(relay, "POLL_GROWTH", 1000), patch.object(relay, "POLL_S_MAX", PATIENCE_S):
        call_command("corgi_worker", burst=True, threads=1)
    assert "follow-up" in ran


def check_closed_pool():
    """A process closes its pool before it forks."""
    connection.close()
    connection.close_pool()
    assert note.get_backend().stored_outbox.relay().flush(PATIENCE_S)
    assert connection.pool.closed


def check_pool_credentials():
    """A connection outside the pool uses the pool's class, and the current settings."""

    class Connection(connection.Database.Connection):
        @classmethod
        def connect(cls, **options):
            passwords.append(options["password"])
            return super().connect(**options | {"password": connection.settings_dict["PASSWORD"]})

    passwords = []
    fresh = connection.copy()
    shared = fresh.settings_dict
    shared["OPTIONS"]["pool"]["connection_class"] = Connection
    with closing(unpooled(fresh)):
        shared["PASSWORD"] = "rotated"
        fresh.ensure_connection()
    assert passwords == ["rotated"]


def check_other_database():
    with pytest.raises(ImproperlyConfigured, match="producer name"):
        CorgiBackend("stored", {"OPTIONS": OPTIONS | {"DATABASE": "tenant:eu"}})
    CorgiBackend("direct", {"OPTIONS": {"DATABASE": "tenant:eu"}})
    call_command("migrate", database="other", verbosity=0)
    note.using(backend="other").enqueue("from another database")
    eventually_sync(lambda: not unsent("other"))
    with transaction.atomic(using="other"), pytest.raises(exceptions.TaskException, match=r"'other'.*DATABASE"):
        note.enqueue("beside the outbox's database")


def check_submitted_jobs():
    """The relay leaves the creation of a job's topic to its application."""
    topic = f"{PREFIX}-jobs"
    offline, online = (tasks.task_backends[alias].stored_outbox for alias in ("down", "default"))
    with pytest.raises(corgi.CorgiError, match="default"):
        offline.submit(connections["other"], topic, "in another database")
    with transaction.atomic():
        committed = offline.submit(connection, topic, "committed", key="k")
        with transaction.atomic():
            rolled_back = offline.submit(connection, topic, "rolled back")
            transaction.set_rollback(True)
    eventually_sync(lambda: online.relay().flush(PATIENCE_S) and online.status().refused)
    with corgi.connect_sync(request_timeout=PATIENCE_S) as mq:
        mq.topics.create(topic, kind="jobs", results="1h")
        eventually_sync(lambda: not online.status().unsent)
        assert [mq.job(one).status().state for one in (committed, rolled_back)] == ["ready", "unknown"]


def check_function():
    """A test of an app drains its outbox."""
    app = corgi.App(PREFIX, outbox=tasks.task_backends["quiet"].stored_outbox)

    @app.job()
    def double(number: int) -> int:
        return 2 * number

    @app.job()
    def ask(job: corgi.Context) -> str:
        return job.sync.wait_for("answer", str, timeout=None)

    with transaction.atomic():
        job_id = double.sync.submit_in(connection, 21)
        ask.sync.named("question").send_in(connection, "answer", "yes")
        ask.sync.submit_in(connection, name="question")

    async def run():
        await app.run(until_idle=True)  # it creates the topic
        await app.outbox._drain(os.environ["CORGI_CLUSTER"])
        await app.run(until_idle=True)

    asyncio.run(run())
    assert double.sync.job(job_id).result(PATIENCE_S) == 42
    assert ask.sync.named("question").result(PATIENCE_S) == "yes"


def check_failed_client_start():
    """The task is committed, so an error would make the caller enqueue it again."""
    failing = patch.object(process_client, "ProcessClient", side_effect=corgi.CorgiError("timeout"))
    with failing, patch("django.db.backends.base.base.logger") as logger:
        note.enqueue("left to another relay")
    assert (unsent(), len(logger.method_calls)) == (2, 1)


def check():
    call_command("migrate", verbosity=0)
    call_command("makemigrations", "corgi_stored_outbox", check=True, verbosity=0)
    if connection.vendor == "postgresql":
        check_search_path()
    offline = note.using(backend="down")
    with transaction.atomic():
        committed = offline.enqueue("committed")
        offline.using(run_after=timezone.now() + timedelta(days=30)).enqueue("delayed")
        with transaction.atomic():
            offline.enqueue("rolled back")
            transaction.set_rollback(True)
    offline.using(priority=50).enqueue("outside")
    transaction.set_autocommit(False)
    offline.enqueue("rolled back by hand")
    transaction.rollback()
    transaction.set_autocommit(True)
    assert unsent() == 6

    call_command("corgi_worker", burst=True, threads=1)
    assert (sorted(ran), unsent()) == (["committed", "outside"], 0)
    assert note.get_result(committed.id).is_finished
    with corgi.connect_sync(request_timeout=PATIENCE_S) as mq:
        assert int(mq.topics.describe(f"{PREFIX}-results").config["retention_ms"]) > 30 * 86_400_000
    check_burst()

    process_client.close_clients()  # and with them the worker's relay
    check_failed_client_start()
    waiting = note.enqueue("sent by the application")
    eventually_sync(lambda: not unsent())
    assert note.get_result(waiting.id).status == "READY"
    with NamedTemporaryFile(suffix=".json") as dump:
        call_command("dumpdata", output=dump.name)
        call_command("loaddata", dump.name, verbosity=0)
    if connection.settings_dict["OPTIONS"].get("pool"):
        check_closed_pool()
        check_pool_credentials()
    check_submitted_jobs()
    check_other_database()
    process_client.close_clients()
    check_function()
    connection.close()
