"""Classification of database errors: a transient error is retried without limit, and any other uses an attempt.

Drivers disagree about exception classes. A deadlock is a `ProgrammingError` in pg8000, and a violated CHECK constraint
is an `OperationalError` in PyMySQL. The server's code therefore decides, and the class only if the code is not listed.
"""

import re
from contextlib import closing

from sqlalchemy import Engine
from sqlalchemy.exc import DBAPIError, InterfaceError, InvalidRequestError, OperationalError, ProgrammingError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from corgi.integration import StoreTroubleError

# Numbers are errors of MySQL and MariaDB. Strings are SQLSTATEs, their two-character classes, or messages of SQLite.
Codes = set[int | str]
_READ_ONLY: Codes = {"25006", 1290, 1792, 1836}
_UNAVAILABLE: Codes = {
    *_READ_ONLY,
    *("40", "55006", "55P03", 1020, 1205, 1213, 3572),  # locks, deadlocks and serialization failures
    *("08", "28", "57", "25P03", 1047, 1053, 1927, 2002, 2003, 2006, 2013),  # connections and shutdowns
    *("53", "58", 1021, 1040, 1114),  # resources of the server
}
_TIMED_OUT: Codes = {"57014", 1969, 3024, "interrupted"}
_BAD_STATEMENT: Codes = {
    *_TIMED_OUT,
    *("54", "53400", 1118, 1153, 1301, 1406, 2020, "too many SQL variables"),  # too large
    *(1264, 1365, 1690, "integer overflow"),  # arithmetic
    *(1265, 1292, 1300, 1366, 1367, 1411, 1416, 3140, 3141, "malformed JSON"),  # invalid values
    *(1267, 1270, 1271, 3854, 3988),  # characters that a column lacks
    *(1048, 1242, 1364, 1526, 1644, 3819, 4025),  # constraints and triggers
}
_MYSQL_DISCONNECTED: Codes = {2006, 2013, 2055}
_ALREADY_ABORTED = "25P02"
_TABLE_ACCESS_DENIED = 1142
_ROW_LOCK_CONTEXT = re.compile(r"while [a-z ]+ \(\d+,\d+\)")  # PostgreSQL: "while updating tuple (0,1) in relation"


def is_transient(error: Exception) -> bool:
    """Return whether one of Corgi's own statements may succeed if it is repeated."""
    if isinstance(error, (OperationalError, InterfaceError, PoolTimeoutError, StoreTroubleError)):
        return True
    if isinstance(error, DBAPIError) and error.connection_invalidated:
        return True
    return bool(_codes(error) & (_UNAVAILABLE | _TIMED_OUT))


def blames_message(error: Exception) -> bool:
    """Return whether an error of a handler, or of the commit of its writes, can count as an attempt."""
    codes = _codes(error)
    if codes & _TIMED_OUT and isinstance(error, DBAPIError):
        return not _ROW_LOCK_CONTEXT.search(str(error.orig))
    return bool(codes & _BAD_STATEMENT) or not is_transient(error)


def exceeds_packet_limit(error: Exception, engine: Engine) -> bool:
    """Return whether MySQL has disconnected for a statement's size. A client that is still sending gets no code."""
    if not (isinstance(error, DBAPIError) and error.statement and _codes(error) & _MYSQL_DISCONNECTED):
        return False
    rows = error.params if isinstance(error.params, list) else [error.params]
    with engine.connect() as connection, closing(connection.connection.cursor()) as cursor:
        limit = connection.exec_driver_sql("SELECT @@max_allowed_packet").scalar_one()
        render = getattr(cursor, "mogrify", "{}{}".format)
        return any(len(render(error.statement, row or None).encode(errors="replace")) >= limit for row in rows)


def is_consequence(error: Exception) -> bool:
    """Return whether the error only reports that the transaction had already ended."""
    return type(error) is InvalidRequestError or _ALREADY_ABORTED in _codes(error)


def is_lock_timeout(error: Exception) -> bool:
    return bool(_codes(error) & {"55P03", 1205})


def is_locked(error: Exception) -> bool:
    """Like ``is_lock_timeout``, but also for SQLite's lock on a whole database."""
    return is_lock_timeout(error) or "database is locked" in _codes(error)


def is_statement_timeout(error: Exception) -> bool:
    return bool(_codes(error) & _TIMED_OUT)


def is_read_only(error: Exception) -> bool:
    return bool(_codes(error) & _READ_ONLY)


def is_table_unusable(error: Exception) -> bool:
    """Return whether a table is missing, or this user may not use it."""
    if _TABLE_ACCESS_DENIED in _codes(error):
        return True
    return isinstance(error, ProgrammingError) and not is_transient(error)


def _codes(error: Exception) -> Codes:
    if not isinstance(error, DBAPIError) or error.orig is None:
        return set()
    original = error.orig
    first = next(iter(original.args), None)
    number = getattr(original, "errno", first)
    if isinstance(number, int):
        return {number}
    state = getattr(original, "sqlstate", None) or getattr(original, "pgcode", None)
    if isinstance(first, dict):  # pg8000
        state = first.get("C")
    return {state, state[:2]} if state else {str(first)}
