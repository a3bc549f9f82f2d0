"""The identity of an outbox's table, with which the IDs of its messages start.

A copy of the database has the same identity row, but never gets the rows of the original's open transactions. Its relay
must not roll their messages back, so the identity also covers where the table is stored. A physical replica of
PostgreSQL has the same location, and can therefore take over. If the location changes, the messages of committed rows
are still sent, and those that were abandoned before stay prepared.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

FirstRow = Callable[[str], Sequence[Any]]  # runs a query, and returns its first row
MYSQL = ("mysql", "mariadb")  # the names of its dialects
_MYSQL_LOCATION = "SELECT @@hostname, @@port, @@server_id, DATABASE()"
_POSTGRESQL_LOCATION = (
    "SELECT system_identifier, oid FROM pg_control_system(), pg_database WHERE datname = current_database()"
)


def table_identity(stored: str, dialect: str, first_row: FirstRow, table: object) -> str:
    """Return the identity of a table from the origin of its identity row.

    ``table`` distinguishes it from the outbox tables in other schemas of the same database.
    """
    parts = (stored, table, *_database_location(dialect, first_row))
    return sha256(" ".join(map(str, parts)).encode()).hexdigest()[:32]


def identity_in(message_id: str) -> str:
    """Return the identity of the table that decides a message."""
    return message_id.partition("-")[0]


def _database_location(dialect: str, first_row: FirstRow) -> Sequence[object]:
    if dialect == "postgresql":
        return first_row(_POSTGRESQL_LOCATION)
    if dialect in MYSQL:
        return first_row(_MYSQL_LOCATION)
    if dialect == "sqlite":
        _, _, file = first_row("PRAGMA database_list")
        if file:  # otherwise the database is in memory
            with suppress(FileNotFoundError):
                return [Path(file).stat().st_ino]  # containers that share the file may have different paths to it
    return ()
