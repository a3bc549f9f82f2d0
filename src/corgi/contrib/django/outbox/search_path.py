"""The check that a transaction on PostgreSQL writes to the outbox table that relays read."""

from collections import ChainMap
from collections.abc import Sequence
from contextlib import closing
from types import SimpleNamespace
from typing import Any

from django.db import connections

from corgi import CorgiError

# Whether the database has one such table, and the search_path with which the connection started leads to it.
_IS_ONLY_TABLE = """
    SELECT count(*) = 1 AND bool_and(
        setting = reset_val OR relnamespace::regnamespace::text = ANY(regexp_split_to_array(reset_val, ' *, *'))
    )
    FROM pg_class, pg_settings WHERE relname = '{table}' AND name = 'search_path'
"""
_relayed: dict[tuple[str, str, str], int | None] = {}  # by alias, database and name, the OID that workers read


def check_relayed(connection: Any, app: str, table: str, oid: int | None) -> None:
    """Refuse a table other than the one that a new connection finds, as that of a worker does."""
    key = connection.alias, str(connection.settings_dict["NAME"]), table
    if oid is None or _relayed.get(key) == oid:  # the next query reports a missing table
        return
    [is_only_table] = first_row(connection, _IS_ONLY_TABLE.format(table=table))
    _relayed[key] = oid if is_only_table else _oid_for_new_connection(connection.alias, table)
    if _relayed[key] != oid:
        raise CorgiError(
            "invalid-argument",
            f"the search_path of this transaction leads to a table {table} that workers do not read",
            hint=f"migrate {app} only in the shared schema, and keep that schema in the search_path",
        )


def oid_of(connection: Any, table: str) -> int | None:
    oid: int | None = first_row(connection, f"SELECT to_regclass('{table}')::oid")[0]
    return oid


def first_row(connection: Any, query: str) -> Sequence[Any]:
    with connection.cursor() as cursor:
        cursor.execute(query)
        row: Sequence[Any] = cursor.fetchall()[0]
    return row


def unpooled(connection: Any) -> Any:
    """Make a new connection bypass Django's pool. A relay would reopen a pool that was closed for a fork."""
    options = connection.settings_dict["OPTIONS"]
    if pool := options.get("pool"):
        connection.settings_dict = ChainMap({"OPTIONS": ChainMap({"pool": False}, options)}, connection.settings_dict)
    if isinstance(pool, dict) and (custom := pool.get("connection_class")):  # it may supply credentials
        connection.Database = SimpleNamespace(**vars(connection.Database) | {"connect": custom.connect})
    return connection


def _oid_for_new_connection(alias: str, table: str) -> int | None:
    """Bypass the pool, all of whose connections may belong to transactions that are waiting here."""
    with closing(connections.create_connection(alias)) as fresh:
        return oid_of(unpooled(fresh), table)
