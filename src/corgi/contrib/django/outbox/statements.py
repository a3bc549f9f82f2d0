"""The statements on the outbox's table. Each thread runs them on its own connection."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from django.apps import apps
from django.db import IntegrityError, OperationalError, connections, transaction

from corgi import CorgiError
from corgi.contrib.django.outbox.search_path import check_relayed, first_row
from corgi.contrib.outbox.identity import boot_of, identity_in, is_of_boots, table_identity
from corgi.contrib.outbox.rows import IDENTITY_ID, TABLE, Row, identity_row

APP = "corgi.contrib.django.outbox"

_FIND_TABLE = f"SELECT to_regclass('{TABLE}')::oid, pg_relation_filenode(to_regclass('{TABLE}'))"
_READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"


class _Storage(NamedTuple):
    """The PostgreSQL table to which a connection's ``search_path`` leads. A flush gives it a new file."""

    database: str
    oid: int | None
    file: int | None


# Reading the identity row in each transaction would make PostgreSQL's serializable transactions conflict.
_identities: dict[tuple[str, _Storage], str] = {}  # by alias


class Statements:
    """The statements on the table in one database."""

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self._boots: set[str] = set()

    # In the application's transaction

    def identity(self) -> str:
        """Return the identity of the table. Its row is stored again if the table was flushed.

        Raises "invalid-argument" unless workers will see the rows of this transaction exactly if it commits.
        """
        connection = connections[self.alias]
        _check_savepoint(connection)
        storage = _storage_of(connection)
        if storage is not None:
            check_relayed(connection, APP, TABLE, storage.oid)
            if known := _identities.get((self.alias, storage)):
                return known
        if connection.vendor == "mysql":
            # A serializable read through the index of message IDs would lock a gap into which others insert.
            first = self._rows.order_by("id").first()
            if first is not None and first.message_id == IDENTITY_ID:
                return self._identity_from(first.origin, storage)
        row, is_new = self._rows.get_or_create(message_id=IDENTITY_ID, defaults=identity_row()._asdict())
        identity = self._identity_from(row.origin, storage)
        if storage is not None and connection.in_atomic_block and not is_new:
            transaction.on_commit(partial(_identities.__setitem__, (self.alias, storage), identity), using=self.alias)
        return identity

    def boot(self) -> str:
        """Return the boot of the database's server. Each of the driver's connections is asked once."""
        connection = connections[self.alias]
        asked, boot = getattr(connection, "corgi_boot", (None, ""))
        if asked is None or asked is not connection.connection:
            boot = boot_of(connection.vendor, partial(first_row, connection))
            connection.corgi_boot = connection.connection, boot
        self._boots.add(boot)
        return boot

    def add(self, rows: Sequence[Row]) -> None:
        for row in rows:  # a bulk insert promises no order
            self._rows.create(**row._asdict())

    def remove(self, message_ids: Sequence[str]) -> None:
        if connections[self.alias].vendor == "mysql":  # for a list it may scan, and wait for every uncommitted row
            for message_id in sorted(message_ids):
                self._rows.filter(message_id=message_id).delete()
        else:
            self._rows.filter(message_id__in=message_ids).delete()

    # Outside of it

    def existing(self, message_ids: Sequence[str]) -> list[Row]:
        """Return those of these rows that are committed, in the order of their inserts."""
        with self._transaction():
            return _as_rows(self._rows.filter(message_id__in=message_ids).order_by("id"))

    def oldest(self, producer: str, limit: int) -> list[Row]:
        with self._transaction():
            self.boot()
            return _as_rows(self._rows.filter(producer=producer).order_by("id")[:limit])

    def delete(self, message_ids: Sequence[str]) -> None:
        with self._transaction():
            self.remove(message_ids)

    def is_abandoned(self, message_id: str) -> bool:
        try:
            with self._transaction(), transaction.atomic(self.alias):
                stored = self._rows.filter(message_id=IDENTITY_ID).values_list("origin", flat=True).first()
                storage = _storage_of(connections[self.alias])
                if stored is None or self._identity_from(stored, storage) != identity_in(message_id):
                    return False
                self.boot()
                if not is_of_boots(message_id, self._boots):
                    return False
                if connections[self.alias].vendor == "mysql":
                    return not self._rows.select_for_update(nowait=True).filter(message_id=message_id)
                self._on_postgresql("SET LOCAL lock_timeout = '100ms'")
                self.add([Row(message_id)])
                self.remove([message_id])
        except IntegrityError, OperationalError:
            return False
        return True

    def _identity_from(self, stored: str, storage: _Storage | None) -> str:
        connection = connections[self.alias]
        oid = None if storage is None else storage.oid
        return table_identity(stored, connection.vendor, partial(first_row, connection), oid)

    @property
    def _rows(self) -> Any:
        return apps.get_model("corgi_outbox", "OutboxRow").objects.using(self.alias)

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Read only committed rows, lock no gaps, and cause no serialization failure in the application."""
        connection = connections[self.alias]
        if connection.vendor not in ("postgresql", "mysql") or connection.in_atomic_block:  # as in Django's TestCase
            yield
            return
        with transaction.atomic(self.alias):
            with connection.cursor() as cursor:
                cursor.execute(_READ_COMMITTED)
            yield

    def _on_postgresql(self, statement: str) -> None:
        if connections[self.alias].vendor == "postgresql":
            with connections[self.alias].cursor() as cursor:
                cursor.execute(statement)


def _check_savepoint(connection: Any) -> None:
    """Refuse an atomic block in a manual transaction on SQLite. Its savepoint may have had no BEGIN before it."""
    if connection.vendor == "sqlite" and connection.in_atomic_block and not connection.commit_on_exit:
        raise CorgiError(
            "invalid-argument",
            "on SQLite with autocommit off, releasing the savepoint of an atomic block can commit the task",
            hint="leave autocommit on, and use atomic() for the whole transaction",
        )


def _storage_of(connection: Any) -> _Storage | None:
    if connection.vendor != "postgresql":
        return None
    return _Storage(str(connection.settings_dict["NAME"]), *first_row(connection, _FIND_TABLE))


def _as_rows(found: Any) -> list[Row]:
    return [Row(*values) for values in found.values_list(*Row._fields)]
