"""The database's limit on idle time within a transaction, which releases the locks of a frozen consumer."""

import math
from contextlib import ExitStack, closing
from typing import Any

import sqlalchemy as sa

from corgi import CorgiError
from corgi.contrib.outbox.identity import MYSQL
from corgi.integration import Duration, seconds

IDLE_TIMEOUT = "5m"
IDLE_TIMEOUT_S_MAX = 24 * 86_400  # PostgreSQL stores milliseconds in 32 bits
_MARIADB_VARIABLES = ("idle_transaction_timeout", "idle_write_transaction_timeout")  # the second overrides the first


def idle_seconds(timeout: Duration | None, dialect: sa.Dialect) -> float | None:
    """Validate the option `idle_timeout`, and return it in seconds. Some databases cannot apply even the default."""
    if timeout is None:
        return None
    timeout_s = seconds(timeout, "idle_timeout")
    if timeout_s > IDLE_TIMEOUT_S_MAX:
        raise CorgiError("invalid-argument", f"idle_timeout must be at most 24 days, not {timeout!r}")
    if dialect.name not in ("postgresql", *MYSQL):
        if timeout == IDLE_TIMEOUT:
            return None
        text = f"idle_timeout needs PostgreSQL, MariaDB or MySQL, not {dialect.name}"
        raise CorgiError("invalid-argument", text, hint="remove the option")
    return timeout_s


def limit_idle_time(connection: sa.Connection, timeout_s: float, restore: ExitStack) -> None:
    """Set the limit for a transaction that has just begun. ``restore`` gets the steps that undo a session's setting."""
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql(f"SET LOCAL idle_in_transaction_session_timeout = {math.ceil(timeout_s * 1000)}")
        return
    driver: Any = connection.connection.dbapi_connection
    is_mariadb = getattr(connection.dialect, "is_mariadb", False)
    variables = _MARIADB_VARIABLES if is_mariadb else ("wait_timeout",)
    previous = connection.exec_driver_sql("SELECT " + ", ".join([f"@@{name}" for name in variables])).one()

    def undo() -> None:
        with closing(driver.cursor()) as cursor:
            cursor.execute(_assignment(dict(zip(variables, previous, strict=True))))

    restore.callback(undo)
    connection.exec_driver_sql(_assignment(dict.fromkeys(variables, math.ceil(timeout_s))))


def _assignment(values: dict[str, int]) -> str:
    return "SET " + ", ".join([f"{name} = {value}" for name, value in values.items()])
