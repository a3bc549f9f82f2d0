"""The rows that ``job.transaction`` keeps in a stored outbox's table, in SQL that SQLite, PostgreSQL and MySQL share.

Their IDs are below those of the relay's own rows, and they have no producer, so no relay reads them.

- ``message_key``: the step's idempotency key, from which ``id`` is derived. ``topic``: that of its job.
- ``token``: random. It tells a row from a later one with the same ID.
- ``slot``: its ``State``. ``message_value``: its journal entry. ``run_id``: the try that has failed.
- ``headers``: the flows that may still need it. ``origin``: the history of their cluster.
- ``journal_offset``: the time at which a sweep next asks about those flows.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from secrets import randbits
from typing import Any, NamedTuple

import msgspec

from corgi.base.jobs.flows import Entry, Parent
from corgi.client.flows.replay.errors import StepError

FIRST_ID, LAST_ID = -(2**63) + 1, -(2**62)
CHECK_MS_MIN = 3_600_000  # until a sweep asks about a row; the pause grows with its age
CHECK_MS_MAX = 86_400_000
SWEPT_ROWS_MAX = 100  # by one transaction
Execute = Callable[[str, Mapping[str, object]], tuple[Sequence[Sequence[Any]], int]]  # the rows, and how many changed
_decode_entry = msgspec.msgpack.Decoder(Entry).decode
_decode_flows = msgspec.msgpack.Decoder(list[Parent]).decode


class State(IntEnum):
    """The numbers are stored in databases."""

    OPEN = 0
    BEGUN = 1  # others see this only if the work has committed by itself
    DONE = 2
    FAILED = 3


class Checkpoint(NamedTuple):
    """A row, as it was read."""

    id: int
    token: int
    state: int
    entry: Entry | None
    failed_try: str | None
    flows: list[Parent]
    history: str
    created_ms: int
    key: bytes


class CheckpointTable:
    """The statements, on one connection. Only ``begin`` and ``finish`` must share a transaction."""

    def __init__(self, execute: Execute, dialect: str, table: str) -> None:
        self._execute = execute
        self._table = table
        self._is_mysql = dialect in ("mysql", "mariadb")
        self._locking = (
            "" if dialect == "sqlite" else " FOR UPDATE"
        )  # at any isolation level, it reads what is committed

    def open(self, key: bytes, flows: Sequence[Parent], history: str, now_ms: int) -> Checkpoint | None:
        """Return a key's row, which is inserted if it is missing. None means that it has just been deleted."""
        row_id = LAST_ID - int(key, 16) % (LAST_ID - FIRST_ID)
        conflict = "ON DUPLICATE KEY UPDATE id = id" if self._is_mysql else "ON CONFLICT (id) DO NOTHING"
        self._execute(
            f"INSERT INTO {self._table}"
            " (id, producer, topic, message_key, headers, origin, created_ms, journal_offset, token, slot)"
            f" VALUES ({row_id:d}, '', :topic, :key, :flows, :history, {now_ms:d}, {now_ms + CHECK_MS_MIN:d},"
            f" {randbits(62):d}, {State.OPEN:d}) {conflict}",
            {"topic": flows[0].topic, "key": key, "flows": msgspec.msgpack.encode(flows), "history": history},
        )
        if (row := self._read(row_id)) is not None and row.key != key:
            hint = "retry the dead letter once that row is gone"
            raise StepError("invalid-step", f"the row {row_id} of {self._table} belongs to another step", hint=hint)
        return row

    def begin(self, row: Checkpoint) -> bool:
        """Lock an open row, and return whether it still is one."""
        return self._move(row, State.OPEN, State.BEGUN)

    def finish(self, row: Checkpoint, entry: Entry) -> bool:
        """Write the value. Return False if the transaction of ``begin`` was rolled back."""
        return self._move(row, State.BEGUN, State.DONE, message_value=msgspec.msgpack.encode(entry))

    def reopen(self, row: Checkpoint) -> None:
        self._move(row, State.BEGUN, State.OPEN)

    def fail(self, row: Checkpoint, entry: Entry, failed_try: str) -> Checkpoint | None:
        """Keep any transaction from committing with this row, unless one has. Return the row, if it still exists."""
        self._move(row, State.OPEN, State.FAILED, message_value=msgspec.msgpack.encode(entry), run_id=failed_try)
        found = self._read(row.id)
        return found if found is not None and found.token == row.token else None

    def delete(self, row: Checkpoint) -> None:
        """Delete a row, unless it has changed."""
        self._execute(f"DELETE FROM {self._table} WHERE {_same(row, row.state)}", {})

    def due(self, topic: str, after_id: int, now_ms: int) -> list[Checkpoint]:
        """Return the next rows of a function that a sweep should ask about."""
        condition = f"id > {after_id:d} AND id <= {LAST_ID:d} AND journal_offset <= {now_ms:d} AND topic = :topic"
        return self._select("NULL", f"{condition} ORDER BY id LIMIT {SWEPT_ROWS_MAX}", topic=topic)

    def sweep(self, rows: Sequence[Checkpoint], needed: Sequence[bool], now_ms: int) -> None:
        """Delete the rows that are not needed, and set the next check of the others."""
        for row, is_needed in zip(rows, needed, strict=True):
            if is_needed:
                next_ms = now_ms + min(max(now_ms - row.created_ms, CHECK_MS_MIN), CHECK_MS_MAX)
                self._execute(f"UPDATE {self._table} SET journal_offset = {next_ms:d} WHERE id = {row.id:d}", {})
            else:
                self.delete(row)

    def _move(self, row: Checkpoint, old: State, new: State, **columns: object) -> bool:
        changes = "".join(f", {name} = :{name}" for name in columns)
        return (
            self._execute(f"UPDATE {self._table} SET slot = {new:d}{changes} WHERE {_same(row, old)}", columns)[1] > 0
        )

    def _read(self, row_id: int) -> Checkpoint | None:
        return next(iter(self._select("message_value", f"id = {row_id:d}{self._locking}")), None)

    def _select(self, entry: str, condition: str, **parameters: object) -> list[Checkpoint]:
        columns = f"id, token, slot, {entry}, run_id, headers, origin, created_ms, message_key"
        rows, _ = self._execute(f"SELECT {columns} FROM {self._table} WHERE {condition}", parameters)
        return [_as_checkpoint(Checkpoint(*values)) for values in rows]


def _same(row: Checkpoint, state: int) -> str:
    return f"id = {row.id:d} AND token = {row.token:d} AND slot = {state:d}"


def _as_checkpoint(raw: Any) -> Checkpoint:
    entry = None if raw.entry is None else _decode_entry(raw.entry)
    flows = _decode_flows(raw.flows)
    return Checkpoint(*raw)._replace(entry=entry, flows=flows, key=bytes(raw.key))
