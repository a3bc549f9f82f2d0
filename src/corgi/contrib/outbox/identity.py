"""The identity of an outbox's table, with which the IDs of its messages start.

A copy of the database has the same identity row, but never gets the rows of the original's open transactions. Its relay
must not roll their messages back, so the identity also covers where the table is stored. If the location changes, the
messages of committed rows are still sent, and those that were abandoned before stay prepared.

A disk snapshot keeps even the location, and looks exactly like the original after a crash. So the ID of a prepared
message also names the *boot* of its database's server, and a relay decides only about the boots that it has itself
been connected to. It thus follows its database through a restart or a failover, which a copy's relay never does.
"""

from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

FirstRow = Callable[[str], Sequence[Any]]  # runs a query, and returns its first row
MYSQL = ("mysql", "mariadb")  # the names of its dialects
_BOOT_CHARACTERS = 12
_LINUX_BOOT = Path("/proc/sys/kernel/random/boot_id")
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


def boot_of(dialect: str, first_row: FirstRow) -> str:
    """Return a name for this start of the database's server, or for SQLite of its machine. Other kinds have one."""
    parts: Sequence[object] = ()
    if dialect == "postgresql":
        parts = first_row("SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint")
    elif dialect in MYSQL:
        parts = first_row("SELECT UUID_SHORT() >> 24")  # the server's ID, and the second of its start
    elif dialect == "sqlite":
        with suppress(OSError):
            parts = [Path(first_row("PRAGMA database_list")[2] or "/").stat().st_dev]
            parts = [*parts, _LINUX_BOOT.read_text(encoding="ascii")]
    return sha256(" ".join(map(str, parts)).encode()).hexdigest()[:_BOOT_CHARACTERS]


def is_of_boots(message_id: str, boots: Container[str]) -> bool:
    """Return whether a message was prepared in one of these boots. An ID that names none belongs to any."""
    _, *middle, _ = message_id.split("-")
    return not middle or middle[0] in boots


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
