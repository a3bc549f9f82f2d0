"""The statements on the outbox's table. Each thread runs them on its own connection."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from django.apps import apps
from django.db import IntegrityError, OperationalError, connections, transaction

from corgi.contrib.outbox.rows import IDENTITY_ID, Row, identity_in, identity_row

APP = "corgi.contrib.django.outbox"

# By alias and database name. Reading it in each transaction would make serializable transactions conflict.
_identities: dict[tuple[str, str], str] = {}


class Statements:
    """The statements on the table in one database."""

    def __init__(self, alias: str) -> None:
        self.alias = alias

    # In the application's transaction

    def identity(self) -> str:
        """Return the identity of the database. It is stored again if the table was flushed."""
        key = self.alias, str(connections[self.alias].settings_dict["NAME"])
        if key in _identities:
            return _identities[key]
        row, _ = self._rows.get_or_create(message_id=IDENTITY_ID, defaults=identity_row()._asdict())
        if connections[self.alias].in_atomic_block:
            transaction.on_commit(partial(_identities.__setitem__, key, row.origin), using=self.alias)
        return str(row.origin)

    def add(self, rows: Sequence[Row]) -> None:
        for row in rows:  # a bulk insert promises no order
            self._rows.create(**row._asdict())

    def remove(self, message_ids: Sequence[str]) -> None:
        self._rows.filter(message_id__in=message_ids).delete()

    # Outside of it

    def existing(self, message_ids: Sequence[str]) -> list[Row]:
        """Return those of these rows that are committed, in the order of their inserts."""
        with self._transaction():
            return _as_rows(self._rows.filter(message_id__in=message_ids).order_by("id"))

    def oldest(self, producer: str, limit: int) -> list[Row]:
        with self._transaction():
            return _as_rows(self._rows.filter(producer=producer).order_by("id")[:limit])

    def delete(self, message_ids: Sequence[str]) -> None:
        with self._transaction():
            self.remove(message_ids)

    def is_abandoned(self, message_id: str) -> bool:
        try:
            with self._transaction(), transaction.atomic(self.alias):
                if not self._rows.filter(message_id=IDENTITY_ID, origin=identity_in(message_id)).exists():
                    return False
                self._on_postgresql("SET LOCAL lock_timeout = '100ms'")
                self.add([Row(message_id)])
                self.remove([message_id])
        except (IntegrityError, OperationalError):
            return False
        return True

    @property
    def _rows(self) -> Any:
        return apps.get_model("corgi_outbox", "OutboxRow").objects.using(self.alias)

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Lower PostgreSQL's isolation level, so as to cause no serialization failure in the application."""
        connection = connections[self.alias]
        if connection.vendor != "postgresql" or connection.in_atomic_block:  # as in Django's TestCase
            yield
            return
        with transaction.atomic(self.alias):
            self._on_postgresql("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            yield

    def _on_postgresql(self, statement: str) -> None:
        if connections[self.alias].vendor == "postgresql":
            with connections[self.alias].cursor() as cursor:
                cursor.execute(statement)


def _as_rows(found: Any) -> list[Row]:
    return [Row(*values) for values in found.values_list(*Row._fields)]
