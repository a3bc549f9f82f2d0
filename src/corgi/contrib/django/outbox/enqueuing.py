"""Enqueuing through the outbox, in the application's thread.

A task is two messages in one lane: its status, and then the task itself. They are sent as soon as the transaction has
committed. If that fails, or the process dies, the relay of a worker sends them.
"""

import logging
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any
from zlib import crc32

from django.db import Error, connections, transaction

from corgi import Corgi, CorgiError
from corgi._internal import Draft, limits
from corgi.base.support.backoff import Backoff
from corgi.contrib.django.outbox.statements import Statements
from corgi.contrib.jobs import ProcessClient, is_transient
from corgi.contrib.jobs.connection import RETRY_S
from corgi.contrib.jobs.workers import call, current_task, limit_outside_task
from corgi.contrib.outbox import messages
from corgi.contrib.outbox.rows import Row, row_for

logger = logging.getLogger("corgi.django")
Drafts = Callable[[Corgi], Awaitable[Sequence[Draft]]]


def is_in_transaction(connection: Any) -> bool:
    """Return whether the writes of a Django connection wait for a commit, without connecting."""
    if connection.connection is None:
        return not connection.settings_dict["AUTOCOMMIT"]
    return not connection.get_autocommit()


class Outbox:
    """The outbox of one backend."""

    def __init__(self, client: Callable[[], ProcessClient], database: str, producer: str) -> None:
        self.client = client
        self.producer = producer
        self.statements = Statements(database)

    @property
    def in_transaction(self) -> bool:
        """Whether the calling thread's writes to the database wait for a commit."""
        return is_in_transaction(connections[self.statements.alias])

    def add(
        self, drafts: Drafts, create_topics: Callable[[Corgi], Awaitable[None]], sent: Callable[[], object]
    ) -> None:
        """Send messages in order, if the current transaction commits. Raises CorgiError, and then never sends them.

        ``sent`` is called after the commit of an atomic block. A running task waits for an unavailable cluster.
        """
        try:
            message_ids = self._prepare_patiently(drafts)
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
            call(self.client(), create_topics)
            message_ids = self._prepare_patiently(drafts)
        alias = self.statements.alias
        if connections[alias].in_atomic_block:
            transaction.on_commit(partial(self._send, message_ids), using=alias)
            transaction.on_commit(sent, using=alias)

    def _prepare_patiently(self, drafts: Drafts) -> list[str]:
        """Repeat with new rows, because a cluster that replaces this one would not know the topics of the old ones."""
        backoff = Backoff(RETRY_S / 4, RETRY_S, random.random)
        while True:
            try:
                return self._prepare(drafts)
            except CorgiError as error:
                if current_task.get() is None or not is_transient(error):
                    raise
            time.sleep(backoff.next())

    def _prepare(self, drafts: Drafts) -> list[str]:
        identity = f"{self.statements.identity()}-{self.statements.boot()}"

        async def draft(mq: Corgi) -> tuple[Corgi, Sequence[Draft], list[Row]]:
            drafted = await drafts(mq)
            rows = [row_for(mq, one, identity, self.producer) for one in drafted]
            lane = crc32(rows[0].message_id.encode())
            return mq, drafted, [row._replace(lane=lane) for row in rows]

        mq, drafted, rows = call(self.client(), draft)

        async def prepare() -> None:
            for one, row in zip(drafted, rows, strict=True):
                await messages.prepare(mq, one, row)

        message_ids = [row.message_id for row in rows]
        self.statements.add(rows)
        try:
            self.client().wait_for(prepare, limit=limit_outside_task(limits.PUBLISHES))
        except BaseException:
            self.statements.remove(message_ids)
            raise
        return message_ids

    def _send(self, message_ids: Sequence[str]) -> None:
        """Send what the table still has. Django also runs this after a rollback that it has not noticed."""

        async def commit(mq: Corgi, rows: Sequence[Row]) -> list[str]:
            return [row.message_id for row in rows if await messages.commit(mq, row)]

        try:
            if rows := self.statements.existing(message_ids):
                sent = self.client().call(lambda mq: commit(mq, rows), limit=limits.PUBLISHES)
                self.statements.delete(sent)
        except (CorgiError, Error) as error:
            logger.warning("a task is left to the outbox relay of a worker: %s", error)
