"""Django's databases, as those of ``job.transaction``."""

from collections.abc import Callable
from functools import partial
from typing import Any

from django.db import Error, connections, transaction

from corgi._internal import CheckpointTable, Guard, StepError
from corgi.contrib.django.stored_outbox.outbox import execute
from corgi.contrib.stored_outbox.rows import TABLE


class DjangoDatabase:
    """One alias. Each call uses the connection of its thread."""

    is_async = False

    def __init__(self, alias: str) -> None:
        self.identity = alias

    def own(self, statements: Callable[[CheckpointTable], Any]) -> Any:
        connection = connections[self.identity]
        if connection.in_atomic_block or not connection.get_autocommit():
            text = f"the database {self.identity!r} already has a transaction, or has no autocommit"
            raise StepError("invalid-step", text, hint="call job.sync.transaction outside any atomic block")
        try:
            return statements(_table_on(connection))
        except Error:
            connection.close()  # it may be broken
            raise

    def run(self, work: Callable[[Any], Any], guard: Guard) -> Any:
        connection = connections[self.identity]
        with transaction.atomic(self.identity):
            if not guard.begin(table := _table_on(connection)):
                return None
            return guard.finish(table, work(connection))


def _table_on(connection: Any) -> CheckpointTable:
    return CheckpointTable(partial(execute, connection), connection.vendor, TABLE)
