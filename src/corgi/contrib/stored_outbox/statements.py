"""The relay's statements, in SQL that SQLite, PostgreSQL and MySQL share.

Each public method is one transaction at READ COMMITTED. One that writes starts with a write, because SQLite does not
wait for the lock after a read. Only integers and the table's quoted name are formatted into a statement.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import sha256
from itertools import accumulate
from typing import Any, NamedTuple
from uuid import uuid4

from corgi.contrib.outbox.identity import MYSQL, table_identity
from corgi.contrib.stored_outbox.rows import IDENTITY_ID, Claim, ClaimPage, Lane, Mark, OutboxStatus, Position, Row

RUN_ROWS_MAX = 900  # MariaDB turns a list of 1,000 IDs into a join, which may lock other rows
RUN_BYTES_MAX = 512 * 1024  # unless the run has one row
ERRORS_SHOWN = 20
PAUSE_S_MAX = 10  # inside a transaction that writes; the database then ends it, so that other relays can continue
RELEASED_ROWS_MAX = 20  # at a time, because each delays its lane while it is tried
_PLACE = "COALESCE(partition_number, slot)"  # modulo the number of partitions, it is the lane
_SIZE = " + ".join(f"COALESCE(LENGTH({name}), 0)" for name in ("message_key", "message_value", "headers"))
# The table is usually empty when it is analyzed, so the planner would read and sort a whole backlog for each run.
_POSTGRESQL_READS = (
    "SELECT set_config('enable_seqscan', 'off', true), set_config('enable_sort', 'off', true),"
    " set_config('jit', 'off', true)"
)
# A paused relay loses its locks, and a mark is durable before its batch is committed.
_POSTGRESQL_WRITES = (
    f"{_POSTGRESQL_READS},"
    " set_config('lock_timeout', '1s', true),"
    f" set_config('idle_in_transaction_session_timeout', '{PAUSE_S_MAX}s', true),"
    " set_config('synchronous_commit', replace(current_setting('synchronous_commit'), 'off', 'on'), true)"
)


class Result(NamedTuple):
    rows: Sequence[Sequence[Any]]
    changed: int


class Run(NamedTuple):
    """Rows to send together, and their batch if it is prepared already."""

    rows: list[Row]
    base: Position  # the table's position before the rows were read
    mark: Mark | None = None
    is_last: bool = False  # the lane had no further row


class Applied(NamedTuple):
    """A table's position, and whether a batch had a mark after that was read.

    ``is_blocked``: the page was not applied, because rows may have been sent in its gap.
    """

    position: Position
    is_marked: bool
    is_blocked: bool = False


Execute = Callable[[str, Mapping[str, object]], Result]  # parameters are written as ":name"


class Statements:
    """The statements on one producer's rows, in an open transaction."""

    def __init__(self, execute: Execute, dialect: str, table: str, producer: str) -> None:
        self._execute = execute
        self._dialect = dialect
        self._table = table
        self._producer = producer
        self._is_mysql = dialect in MYSQL
        # MySQL would scan a small table, and wait for the rows of open transactions.
        self._by_id = f"{table} FORCE INDEX (PRIMARY)" if self._is_mysql else table
        self._position_id = IDENTITY_ID - 1 - int.from_bytes(sha256(producer.encode()).digest()[:7])
        self._is_writing = False
        self._wait_timeout_s: int | None = None  # the session's own, while it is changed
        self._is_own = self._same_name("producer", ":producer")
        self._sendable = (
            f"FROM {table} o WHERE o.id >= 0 AND {self._is_own} AND held_slot IS NULL"
            f" AND (after_id IS NULL OR after_id = {IDENTITY_ID}"
            f" OR (SELECT a.id FROM {table} a WHERE a.id = o.after_id) IS NULL)"
            f" AND (SELECT 1 FROM {table} h WHERE h.held_slot = o.slot AND h.id + 0 < o.id"  # "+ 0" avoids that index
            f" AND {self._same_name('h.producer', 'o.producer')} AND {self._same_name('h.topic', 'o.topic')}"
            " AND h.message_key = o.message_key LIMIT 1) IS NULL"
        )

    def status(self) -> OutboxStatus:
        own = f"FROM {self._table} WHERE id >= 0 AND {self._is_own}"
        ((unsent, oldest_ms, refused),) = self._read(f"SELECT COUNT(*), MIN(created_ms), COUNT(error) {own}")
        errors = self._read(f"SELECT id, error {own} AND error IS NOT NULL ORDER BY id LIMIT {ERRORS_SHOWN}")
        age_s = max(time.time() - oldest_ms / 1000, 0) if unsent else 0
        return OutboxStatus(unsent, round(age_s, 3), refused, {row[0]: row[1] for row in errors})

    def ensure_identity(self) -> str:
        """Return the identity of the table, with which the IDs of its runs start."""
        self._ensure_row(IDENTITY_ID, uuid4().hex)
        return self.identity()

    def identity(self) -> str:
        stored = self._read(f"SELECT origin FROM {self._table} WHERE id = {IDENTITY_ID}")
        table = None
        if self._dialect == "postgresql":
            table = self._read(f"SELECT MIN(tableoid) FROM {self._table} WHERE id = {IDENTITY_ID}")[0][0]
        return table_identity(stored[0][0] if stored else "", self._dialect, lambda query: self._read(query)[0], table)

    def waiting(self, busy: Sequence[Lane]) -> Sequence[Sequence[Any]]:
        """Return the topics and places of the oldest rows that can be sent, outside these lanes."""
        return self._oldest(f"topic, {_PLACE}", busy, RUN_ROWS_MAX)

    def is_retrying(self, failing: Sequence[Lane]) -> bool:
        """Return whether the next row outside these lanes is a refused one, which some relay has released."""
        return any(row[0] for row in self._oldest("error", failing, 1))

    def held(self, after_id: int) -> list[int]:
        """Return the IDs of the next held rows."""
        condition = f"held_slot >= 0 AND {self._is_own} AND id + 0 > {after_id:d}"
        query = f"SELECT id FROM {self._table} WHERE {condition} ORDER BY id + 0 LIMIT {RELEASED_ROWS_MAX}"
        return [row[0] for row in self._read(query)]

    def next_run(self, lane: Lane, limit: int) -> Run:
        """Return a lane's marked run, or else its oldest rows. A cursor could pass a row that commits late."""
        self._on_postgresql(_POSTGRESQL_READS)
        base = self._position()
        query = f"SELECT id, {_SIZE}, run_id {self._sendable} AND {self._in_lane(lane, 'topic')}"
        found = self._read(f"{query} ORDER BY id LIMIT {limit:d}", topic=lane.topic)
        if run_id := next((row[2] for row in found if row[2]), None):
            found = [row for row in found if row[2] == run_id]
        if not found:
            return Run([], base)
        fitting = sum(total <= RUN_BYTES_MAX for total in accumulate(row[1] for row in found))
        chosen = f"FROM {self._table} WHERE {_among(row[0] for row in found[: max(fitting, 1)])}"
        rows = [_as_row(values) for values in self._read(f"SELECT {', '.join(Row._fields)} {chosen} ORDER BY id")]
        query = f"SELECT {', '.join(Mark._fields)} {chosen} AND run_id = :run_id LIMIT 1"
        if run_id and (marks := self._read(query, run_id=run_id)):
            return Run(rows, base, Mark(*marks[0]))
        return Run([] if run_id else rows, base, is_last=fitting == len(found) < limit)

    def apply(self, page: ClaimPage, run_id: str, ids: Sequence[int], unsent_from_ms: int | None) -> Applied:
        """Apply a page if the table is at its start. Then search for a batch's mark, among ``ids`` if there are any.

        A gap needs ``confirm`` if a row has no mark, unless that row was created at or after ``unsent_from_ms``.
        """
        self._ensure_row(self._position_id, "")
        position = self._position()
        if position == page.start != page.end:
            if page.has_gap and self._has_doubtful_rows(unsent_from_ms):
                return Applied(position, is_marked=False, is_blocked=True)
            for claim in self._relevant(page.claims):
                self._mark(claim)
            self._move(page.start, page.end)  # last, because SQLite may commit each statement
            position = page.end
        if not run_id:  # the column has no index, so a search would read the whole backlog for each page
            return Applied(position, is_marked=False)
        among = f" AND {_among(ids)}" if ids else ""
        marks = self._read(f"SELECT 1 FROM {self._table} WHERE run_id = :run_id{among} LIMIT 1", run_id=run_id)
        return Applied(position, bool(marks))

    def confirm(self) -> None:
        """Let the next page of the journal be applied even if it has a gap."""
        self._ensure_row(self._position_id, "")
        self._write(f"UPDATE {self._by_id} SET token = 1 WHERE id = {self._position_id}")

    def unmark(self, mark: Mark) -> None:
        self._write(f"UPDATE {self._table} SET run_id = NULL WHERE run_id = :run_id", run_id=mark.run_id)

    def delete(self, rows: Sequence[Row], mark: Mark) -> None:
        target = self._table if self._is_mysql else ""
        self._write(f"DELETE {target} FROM {self._by_id} WHERE {_these(rows)} AND run_id = :run_id", run_id=mark.run_id)

    def refuse(self, rows: Sequence[Row], error: str, *, hold: bool) -> None:
        """Store an error. With ``hold``, relays skip the rows and their keys until ``release``."""
        held = "slot" if hold else "held_slot"
        self._write(f"UPDATE {self._by_id} SET error = :error, held_slot = {held} WHERE {_these(rows)}", error=error)

    def unmark_rows(self, rows: Sequence[Row], mark: Mark) -> None:
        statement = f"UPDATE {self._by_id} SET run_id = NULL WHERE {_these(rows)} AND run_id = :run_id"
        self._write(statement, run_id=mark.run_id)

    def hold_request(self, row: Row) -> bool:
        """Hold a row, with the key and the request that it has now. Return whether it has no error."""
        changes = "held_slot = slot, message_key = :message_key, headers = :headers"
        statement = f"UPDATE {self._by_id} SET {changes} WHERE id = {row.id:d} AND token = {row.token:d}"
        self._write(statement, message_key=row.message_key, headers=row.headers)
        return bool(self._read(f"SELECT 1 FROM {self._table} WHERE id = {row.id:d} AND error IS NULL"))

    def release(self, ids: Sequence[int]) -> None:
        self._write(f"UPDATE {self._by_id} SET held_slot = NULL WHERE {_among(ids)}")

    def restore_session(self) -> None:
        """Undo the changes of the session's settings. Call it after the transaction, unless the connection is lost."""
        if self._wait_timeout_s is not None:
            self._read(f"SET SESSION wait_timeout = {self._wait_timeout_s:d}")

    def _ensure_row(self, row_id: int, origin: str) -> None:
        """Insert one of the relay's own rows if it is missing, and lock it."""
        conflict = "ON DUPLICATE KEY UPDATE" if self._is_mysql else "ON CONFLICT (id) DO UPDATE SET"
        self._write(
            f"INSERT INTO {self._table} (id, producer, topic, created_ms, token, slot, origin, journal_offset)"
            f" VALUES ({row_id:d}, '', '', 0, 0, 0, :origin, 0) {conflict} slot = 0",
            origin=origin,
        )

    def _position(self) -> Position:
        found = self._read(f"SELECT origin, journal_offset FROM {self._table} WHERE id = {self._position_id}")
        return Position(*found[0]) if found else Position()

    def _has_doubtful_rows(self, unsent_from_ms: int | None) -> bool:
        if self._read(f"SELECT 1 FROM {self._table} WHERE id = {self._position_id} AND token = 1"):
            return False
        older = "" if unsent_from_ms is None else f" AND created_ms < {unsent_from_ms:d}"
        return bool(self._read(f"SELECT 1 FROM {self._table} WHERE {self._is_own} AND run_id IS NULL{older} LIMIT 1"))

    def _move(self, start: Position, end: Position) -> None:
        self._write(
            f"UPDATE {self._by_id} SET origin = :new, token = 0, journal_offset = {end.offset:d}"
            f" WHERE id = {self._position_id} AND origin = :old AND journal_offset = {start.offset:d}",
            old=start.journal,
            new=end.journal,
        )

    def _relevant(self, claims: Sequence[Claim]) -> Sequence[Claim]:
        """Omit the claims outside the range of the table's IDs, which are most of a long journal."""
        if len(claims) <= 1:
            return claims
        ((lowest, highest),) = self._read(f"SELECT MIN(id), MAX(id) FROM {self._table} WHERE id >= 0")
        if lowest is None:
            return []
        return [claim for claim in claims if claim.ids[0] <= highest and claim.ids[-1] >= lowest]

    def _mark(self, claim: Claim) -> None:
        changes = ", ".join(f"{name} = :{name}" for name in Mark._fields)
        condition = f"{_among(claim.ids)} AND {_among(claim.tokens, 'token')}"
        self._write(f"UPDATE {self._by_id} SET {changes} WHERE {condition}", **claim.mark._asdict())

    def _oldest(self, columns: str, skipped: Sequence[Lane], limit: int) -> Sequence[Sequence[Any]]:
        self._on_postgresql(_POSTGRESQL_READS)
        topics = {f"topic{number}": lane.topic for number, lane in enumerate(skipped)}
        others = "".join(f" AND NOT ({self._in_lane(lane, name)})" for name, lane in zip(topics, skipped, strict=True))
        return self._read(f"SELECT {columns} {self._sendable}{others} ORDER BY id LIMIT {limit:d}", **topics)

    def _in_lane(self, lane: Lane, parameter: str) -> str:
        return f"{self._same_name('topic', f':{parameter}')} AND {_PLACE} % {lane.partitions:d} = {lane.partition:d}"

    def _same_name(self, left: str, right: str) -> str:
        """Compare exactly. On MySQL, Django's columns have the database's collation, which usually ignores case."""
        return f"{left} = CAST({right} AS BINARY)" if self._is_mysql else f"{left} = {right}"

    def _on_postgresql(self, query: str) -> None:
        if self._dialect == "postgresql":
            self._read(query)

    def _read(self, query: str, **parameters: object) -> Sequence[Sequence[Any]]:
        return self._execute(query, {"producer": self._producer, **parameters}).rows

    def _write(self, statement: str, **parameters: object) -> int:
        if not self._is_writing:
            self._is_writing = True
            self._on_postgresql(_POSTGRESQL_WRITES)
            if self._is_mysql:  # it has no setting for one transaction
                ((self._wait_timeout_s,),) = self._read("SELECT @@session.wait_timeout")
                self._read(f"SET SESSION wait_timeout = {PAUSE_S_MAX}")
        return self._execute(statement, {"producer": self._producer, **parameters}).changed


def _among(numbers: Iterable[int], column: str = "id") -> str:
    return f"{column} IN ({','.join(map(str, numbers))})"


def _these(rows: Sequence[Row]) -> str:
    return _among(row.id for row in rows)


def _as_row(values: Sequence[Any]) -> Row:
    """Convert the buffers that some drivers return."""
    fields: list[Any] = [bytes(value) if isinstance(value, (memoryview, bytearray)) else value for value in values]
    return Row(*fields)
