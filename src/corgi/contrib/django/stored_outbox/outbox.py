"""The stored outbox of a task backend.

A task is two rows. The second, the task itself, waits for the first, so that its status cannot overwrite its result.
"""

import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from math import ceil
from typing import Any, Unpack

from django.apps import apps
from django.db import connections, transaction

from corgi import Corgi, CorgiError
from corgi._internal import OutboxJobOptions, OutboxValue, prepared_messages_of
from corgi.contrib.django.outbox.search_path import check_relayed, oid_of, unpooled
from corgi.contrib.jobs import ProcessClient, ResultStore, ensure_task_queue
from corgi.contrib.jobs.connection import ChooseCluster
from corgi.contrib.jobs.results import EXPIRES_AT
from corgi.contrib.jobs.topics import creating
from corgi.contrib.stored_outbox.relay import drain
from corgi.contrib.stored_outbox.rows import TABLE, OutboxStatus, Row, job_columns_for, job_tokens, value_columns_for
from corgi.contrib.stored_outbox.statements import Result, Statements
from corgi.contrib.stored_outbox.threaded import ThreadedRelay, transact_in_thread

STORED_APP = "corgi.contrib.django.stored_outbox"


class StoredOutbox:
    """The stored outbox of one backend. With ``relays``, a process starts a relay after its first commit."""

    def __init__(
        self, client: Callable[..., ProcessClient], database: str, producer: str, results: ResultStore, *, relays: bool
    ) -> None:
        self.producer = producer
        self._client = self._own_client = client
        self._alias = database
        self._results = results
        self._relays = relays
        self._since_ms = int(time.time() * 1000)  # its relay starts only after the first row

    def add(self, status: Mapping[str, Any], task: Mapping[str, Any], committed: Callable[[], object]) -> None:
        """Insert the rows of a task, in the current transaction or in one of their own."""
        with self._inserting(committed) as rows:
            rows.create(**task, after_id=rows.create(**status).id)

    def submit(
        self, connection: Any, topic: str, value: bytes | str | None, **options: Unpack[OutboxJobOptions]
    ) -> str:
        """Insert a job in the transaction of a Django connection, and return its ID. The rest is as for SQLAlchemy."""
        job_id, columns = job_columns_for(self.producer, topic, value, **options)
        self._insert(connection, columns)
        return job_id

    def _send(self, connection: Any, value: OutboxValue) -> None:
        self._insert(connection, value_columns_for(self.producer, value))

    def _insert(self, connection: Any, columns: Mapping[str, Any]) -> None:
        if getattr(connection, "alias", None) != self._alias:
            text = f"the outbox needs django.db.connections[{self._alias!r}], not {connection!r:.100}"
            raise CorgiError("invalid-argument", text)
        with self._inserting(lambda: None) as rows:
            rows.create(**columns)

    @contextmanager
    def _inserting(self, committed: Callable[[], object]) -> Iterator[Any]:
        """Yield the table's query set in an atomic block, and notify the relay after the commit."""
        rows = apps.get_model("corgi_stored_outbox", "StoredRow").objects.using(self._alias)
        connection = connections[self._alias]
        if connection.vendor == "postgresql":
            check_relayed(connection, STORED_APP, TABLE, oid_of(connection, TABLE))
        with transaction.atomic(self._alias, savepoint=False):
            yield rows
            if not connection.commit_on_exit:  # Django does not report a manual commit
                return
            if self._relays:
                # An error is only logged, because the rows are committed, and a later relay sends them.
                transaction.on_commit(lambda: self.relay().expect(), using=self._alias, robust=True)
            transaction.on_commit(committed, using=self._alias)

    def relay(self) -> ThreadedRelay:
        """Return the relay of this process, which runs from the first call until the process exits."""
        client = self._client()
        key = STORED_APP, self.producer
        with client.shared.setdefault(STORED_APP, threading.RLock()):  # a signal handler may enter again
            if key not in client.shared:
                client.shared[key] = ThreadedRelay(
                    client, self._begin, self.producer, self._ensure_topic, self._since_ms
                )
        relay: ThreadedRelay = client.shared[key]
        return relay

    def _start_in_worker(self, choose: ChooseCluster) -> None:
        self._client = partial(self._own_client, choose)
        self.relay()

    def status(self) -> OutboxStatus:
        """Read the backlog, with the calling thread's connection."""
        return self._statements().status()

    def confirm(self) -> None:
        """Let relays send the rows about which the journal no longer knows."""
        with closing(connections[self._alias]), self._begin() as statements:
            statements.confirm()

    async def _drain(self, servers: str) -> None:
        @contextmanager
        def begin() -> Iterator[Statements]:
            with closing(connections[self._alias]), self._begin() as statements:
                yield statements

        await drain(servers, partial(transact_in_thread, begin), self.producer, self._ensure_topic)

    def _statements(self) -> Statements:
        connection = connections[self._alias]
        return Statements(partial(execute, connection), connection.vendor, TABLE, self.producer)

    @contextmanager
    def _begin(self) -> Iterator[Statements]:
        """Run a transaction in the relay's thread. ``atomic`` could take SQLite's write lock for each poll."""
        connection = unpooled(connections[self._alias])
        isolation = "ISOLATION LEVEL READ COMMITTED"
        try:
            connection.set_autocommit(True)
            if connection.vendor == "mysql":
                execute(connection, f"SET TRANSACTION {isolation}", {})
            execute(connection, f"BEGIN {isolation}" if connection.vendor == "postgresql" else "BEGIN", {})
            statements = self._statements()
            yield statements
            execute(connection, "COMMIT", {})
            statements.restore_session()
        except BaseException:
            with closing(connection):
                connection.rollback()
            raise

    async def _ensure_topic(self, mq: Corgi, topic: str, rows: Sequence[Row]) -> None:
        if job_tokens(rows):  # only its application knows the settings of that topic
            return
        route = partial(prepared_messages_of(mq).route, topic)
        if topic == self._results.topic:
            ttl_s = max(map(_ttl_s, rows))
            await self._results.headers_for(mq, ttl_s)  # extends the retention
            await creating(route, partial(self._results.create, mq, ttl_s))
            return
        await creating(route, partial(ensure_task_queue, mq, topic))


def _ttl_s(status: Row) -> int:
    expires_at = dict(status.header_list()).get(EXPIRES_AT)
    return max(ceil((int(expires_at) - status.created_ms) / 1000), 1) if expires_at else 0


def execute(connection: Any, statement: str, parameters: Mapping[str, object]) -> Result:
    values = [parameters[name] for name in re.findall(r":(\w+)", statement)]
    with connection.cursor() as cursor:
        cursor.execute(re.sub(r":\w+", "%s", statement.replace("%", "%%")), values)
        return Result(cursor.fetchall() if cursor.description else (), cursor.rowcount)
