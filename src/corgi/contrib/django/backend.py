"""The task backend. It writes a task's status before the task, so that ``get_result`` finds waiting tasks too."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from uuid import uuid4

from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.utils import timezone

from corgi import Corgi, CorgiError
from corgi._internal import Draft, limits, prepared_messages_of
from corgi.contrib.django.framework import BaseTaskBackend, base, check_choice, exceptions, signals
from corgi.contrib.django.outbox.delays import DUE_AT
from corgi.contrib.django.outbox.enqueuing import Outbox, is_in_transaction
from corgi.contrib.django.outbox.statements import APP
from corgi.contrib.django.records import Record, encode, record_of, result_of, update
from corgi.contrib.django.stored_outbox.outbox import STORED_APP, StoredOutbox
from corgi.contrib.jobs import (
    Connection,
    ProcessClient,
    ResultStore,
    check_prefix,
    client_for,
    ensure_task_queue,
    queue_topic,
)
from corgi.contrib.jobs.connection import ChooseCluster
from corgi.contrib.jobs.options import ATTEMPTS_DEFAULT, SESSION_DEFAULT, WorkerOptions
from corgi.contrib.jobs.results import expiry_headers
from corgi.contrib.jobs.workers import TIMEOUTS, FrameworkError, call, publish_task, request, task_headers, wait_for
from corgi.contrib.private import django as private
from corgi.contrib.stored_outbox.journal import journal_name
from corgi.contrib.stored_outbox.rows import columns_for

_DEFAULTS: dict[str, Any] = {
    "URL": None,
    "CONNECT": {},
    "PREFIX": "django",
    "RESULT_TTL": 7 * 86_400,
    "ENQUEUE_ON_COMMIT": None,
    "OUTBOX": False,
    "STORED_OUTBOX": False,
    "RELAY": True,
    "DATABASE": None,
    "ATTEMPTS": ATTEMPTS_DEFAULT,
    "SESSION_TIMEOUT": SESSION_DEFAULT,
}
_OUTBOX_HINT = (
    f"add {STORED_APP!r} to INSTALLED_APPS, migrate, and set 'STORED_OUTBOX': True in OPTIONS; "
    "or set 'ENQUEUE_ON_COMMIT' to True to send after the commit, or to False to send at once"
)
_DATABASE_HINT = "use a backend whose 'DATABASE' is that one, or set 'ENQUEUE_ON_COMMIT' to False to send at once"
_NORMAL_LEVEL = 7
_ID_CHARACTERS_MAX = 64
_SHORT_TRACEBACK_CHARACTERS = 2_000


class BackendError(FrameworkError, exceptions.TaskException):  # type: ignore[misc]
    """The cluster has refused a call, or is unavailable. After ``enqueue``, the task may or may not be stored."""


class CorgiBackend(BaseTaskBackend):  # type: ignore[misc]
    """Stores each queue in the topic ``PREFIX.QUEUE``, and results in ``PREFIX-results``."""

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        check_choice()
        private.check(base.TaskResult)
        super().__init__(alias, params)
        if unknown := sorted(self.options.keys() - _DEFAULTS.keys()):
            raise ImproperlyConfigured(f"TASKS[{alias!r}] has no option {unknown[0]!r}; use {', '.join(_DEFAULTS)}")
        self.settings = _DEFAULTS | self.options
        self._database = database = self.settings["DATABASE"] or DEFAULT_DB_ALIAS
        suffix = f"-{database}" if self.settings["STORED_OUTBOX"] and database != DEFAULT_DB_ALIAS else ""
        try:
            self.worker_options = WorkerOptions(self.settings["ATTEMPTS"], self.settings["SESSION_TIMEOUT"])
            self.prefix = check_prefix(self.settings["PREFIX"])
            producer = f"{self.prefix}-stored-outbox{suffix}"  # each table needs its own producer name
            journal_name(producer)  # refuses an alias that does not fit a topic name
        except CorgiError as error:
            raise ImproperlyConfigured(f"TASKS[{alias!r}]: {error}") from error
        self._results = ResultStore(f"{self.prefix}-results", self.settings["RESULT_TTL"])
        self.outbox: Outbox | None = None
        if self.settings["OUTBOX"]:
            self.outbox = Outbox(self.client, database, f"{self.prefix}-outbox")
        self.stored_outbox: StoredOutbox | None = None
        if self.settings["STORED_OUTBOX"]:
            self.stored_outbox = StoredOutbox(
                self._client_of, database, producer, self._results, relays=self.settings["RELAY"]
            )
        for option, app in (("OUTBOX", APP), ("STORED_OUTBOX", STORED_APP)):
            if self.settings[option] and app not in settings.INSTALLED_APPS and not apps.is_installed(app):
                raise ImproperlyConfigured(f"TASKS[{alias!r}] has {option}: add {app!r} to INSTALLED_APPS, and migrate")

    def client(self) -> ProcessClient:
        return self._client_of()

    def _client_of(self, choose: ChooseCluster = lambda url, _: url) -> ProcessClient:
        return client_for(choose(self.settings["URL"], self.settings["CONNECT"]), **TIMEOUTS | self.settings["CONNECT"])

    def check(self, **_: Any) -> list[Any]:
        """Warn if the project has a database, and `enqueue` would refuse its transactions."""
        has_database = any(not one["ENGINE"].endswith(".dummy") for one in connections.settings.values())
        if not (has_database and self._refuses_transactions):
            return []
        text = f"TASKS[{self.alias!r}] has no outbox, so enqueue() raises an error inside a transaction"
        return [checks.Warning(text, hint=_OUTBOX_HINT, id="corgi.W001")]

    @property
    def _refuses_transactions(self) -> bool:
        return self.outbox is None and self.stored_outbox is None and self.settings["ENQUEUE_ON_COMMIT"] is None

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Store a task durably: now, or inside a transaction when that commits.

        Raises:
            BackendError: `invalid-configuration` in a transaction without an outbox or ENQUEUE_ON_COMMIT.
        """
        self.validate_task(task)
        self._check_transactions()
        with _translated():
            topic = queue_topic(self.prefix, task.queue_name)
        result = base.TaskResult(
            task=task, id=uuid4().hex, status=base.TaskResultStatus.READY, enqueued_at=None, started_at=None,
            last_attempted_at=None, finished_at=None, args=args, kwargs=kwargs, backend=self.alias, errors=[],
            worker_ids=[],
        )  # fmt: skip
        if self.stored_outbox is not None:
            self._add_to_stored_outbox(self.stored_outbox, topic, result)
        elif self.outbox is not None and self.outbox.in_transaction:
            self._add_to_outbox(self.outbox, topic, result)
        elif self.settings["ENQUEUE_ON_COMMIT"]:
            transaction.on_commit(partial(self._send, topic, result), using=self.settings["DATABASE"])
        else:
            self._send(topic, result)
        return result

    def _check_transactions(self) -> None:
        """Refuse a task that would be sent regardless of the caller's transaction, unless the settings choose that."""
        if self.settings["ENQUEUE_ON_COMMIT"] is not None:
            return
        aliases = [one.alias for one in connections.all(initialized_only=True) if is_in_transaction(one)]
        if not aliases or (not self._refuses_transactions and self._database in aliases):
            return
        text = f"TASKS[{self.alias!r}] has no outbox in the database {aliases[0]!r}"
        hint = _OUTBOX_HINT if self._refuses_transactions else _DATABASE_HINT
        text += ", so this task could run before its transaction commits"
        raise BackendError(CorgiError("invalid-configuration", text, hint=hint))

    def get_result(self, result_id: str) -> Any:
        record = self.load(str(result_id)[:_ID_CHARACTERS_MAX])
        if record is None:
            raise exceptions.TaskResultDoesNotExist(result_id)
        return result_of(record, self.alias)

    def load(self, result_id: str) -> Record | None:
        with _translated():
            value = call(self.client(), lambda mq: self._results.get(mq, result_id))
        return None if value is None else json.loads(value)

    def save(self, record: Record) -> None:
        """Store a status. One that is too large loses its arguments and the start of its tracebacks."""
        value = encode(record)
        try:
            with _translated():
                call(self.client(), lambda mq: self._results.put(mq, record["id"], value), limits.PUBLISHES)
        except BackendError as error:
            if error.code != "record-too-large" or record.get("args") is None:
                raise
            errors = [[path, text[-_SHORT_TRACEBACK_CHARACTERS:]] for path, text in record["errors"]]
            self.save(record | {"args": None, "kwargs": None, "errors": errors})

    def _send(self, topic: str, result: Any) -> None:
        update(result, enqueued_at=timezone.now())
        task, body = result.task, encode(record_of(result))
        due_ms = _due_ms(task)
        ttl_s = self._ttl_s(due_ms)

        async def send(connection: Connection) -> None:
            await request(connection, lambda mq: self._results.put(mq, result.id, body, expires_s=ttl_s))
            headers, level = _headers(result), level_of(task.priority)
            await publish_task(connection, topic, body, headers=headers, priority=level, deliver_at=due_ms)

        with _translated():
            wait_for(self.client(), send, limits.PUBLISHES)
        signals.task_enqueued.send(type(self), task_result=result)

    def _add_to_outbox(self, outbox: Outbox, topic: str, result: Any) -> None:
        update(result, enqueued_at=timezone.now())
        task, body = result.task, encode(record_of(result))
        due_ms = _due_ms(task)
        ttl_s = self._ttl_s(due_ms)
        headers = _outbox_headers(result)

        async def drafts(mq: Corgi) -> list[Draft]:
            draft = prepared_messages_of(mq).draft
            expiry = await self._results.headers_for(mq, ttl_s)
            status = await draft(self._results.topic, body, key=result.id, headers=expiry)
            job = await draft(topic, body, headers=headers, priority=level_of(task.priority))
            return [status, job]

        async def create_topics(mq: Corgi) -> None:
            await self._results.create(mq, ttl_s)
            await ensure_task_queue(mq, topic)

        with _translated():
            outbox.add(drafts, create_topics, partial(signals.task_enqueued.send, type(self), task_result=result))

    def _add_to_stored_outbox(self, outbox: StoredOutbox, topic: str, result: Any) -> None:
        update(result, enqueued_at=timezone.now())
        body = encode(record_of(result))
        expiry = expiry_headers(self._ttl_s(_due_ms(result.task)))
        level = level_of(result.task.priority)
        with _translated():
            status = columns_for(outbox.producer, self._results.topic, body, key=result.id, headers=expiry)
            job = columns_for(outbox.producer, topic, body, headers=_outbox_headers(result), priority=level)
            outbox.add(status, job, partial(signals.task_enqueued.send, type(self), task_result=result))

    def _ttl_s(self, due_ms: int | None) -> float | None:
        """Return how long to keep the status of a waiting task."""
        ttl_s: float | None = self.settings["RESULT_TTL"]
        if ttl_s and due_ms and (wait_s := due_ms / 1000 - time.time()) > 0:
            ttl_s += -(-wait_s // 86_400) * 86_400  # in whole days, because each longer time alters the topic
        return ttl_s


def level_of(priority: int) -> int:
    """Map -100..100 to 15 levels. The ranges double: 0, 1, 2-3, 4-7 and so on, and the same below zero."""
    return _NORMAL_LEVEL + int(priority).bit_length() * (1 if priority > 0 else -1)


def _due_ms(task: Any) -> int | None:
    return None if task.run_after is None else max(int(task.run_after.timestamp() * 1000) + 1, 0)


def _headers(result: Any) -> dict[str, bytes | None]:
    return task_headers(result.task.module_path, result.id, result.args, result.kwargs)


def _outbox_headers(result: Any) -> dict[str, bytes | None]:
    headers = _headers(result)
    if (due_ms := _due_ms(result.task)) is not None:
        headers[DUE_AT] = b"%d" % due_ms
    return headers


@contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except CorgiError as error:
        raise BackendError(error) from error
