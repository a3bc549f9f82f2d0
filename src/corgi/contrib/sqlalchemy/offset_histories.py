"""The tables that record to which history of the cluster each stored offset and each dead letter belongs (ADR 32).

They are apart from the checkpoint table, which earlier releases have created and still use. A database user who may not
create or use one gets a warning, and no protection.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError, IdentifierError

from corgi.contrib.sqlalchemy.handler_transaction import own_transaction, transaction
from corgi.contrib.sqlalchemy.sql_errors import is_table_unusable
from corgi.integration import LocalUnit

logger = logging.getLogger("corgi.contrib.sqlalchemy")
_COPIED_COLUMNS = ("cluster", "consumer_group", "topic_id", "partition_number", "topic")


class _OptionalTable:
    """``loss`` describes what happens without the table."""

    def __init__(self, engine: sa.Engine, table: sa.Table, idle_timeout_s: float | None, loss: str) -> None:
        self._idle_timeout_s = idle_timeout_s
        self._engine = engine
        self._is_usable = True
        self._table = table
        self._loss = loss

    def create_table(self) -> None:
        """Create the table if it does not exist, and find out whether this user may use it."""
        try:
            self._table.metadata.create_all(self._engine)
        except (DBAPIError, IdentifierError) as error:
            if not self._exists():  # otherwise another consumer has just created it
                self._give_up(error)
                return
        self._is_usable = True

    def forget(self, **columns: str | int) -> None:
        """Delete the rows with these values."""
        if self._exists():
            with self._unless_unusable(), transaction(self._engine) as connection:
                connection.execute(sa.delete(self._table).filter_by(**columns))

    def _put(self, key: dict[str, str | int], **values: str) -> None:
        if self._is_usable:
            with self._unless_unusable(), own_transaction(self._engine, self._idle_timeout_s) as connection:
                connection.execute(sa.delete(self._table).filter_by(**key))
                connection.execute(sa.insert(self._table).values(**key, **values))

    @contextmanager
    def _unless_unusable(self) -> Iterator[None]:
        try:
            yield
        except DBAPIError as error:
            if not is_table_unusable(error):
                raise
            self._give_up(error)

    def _exists(self) -> bool:
        try:
            return sa.inspect(self._engine).has_table(self._table.name)
        except DBAPIError as error:
            if not is_table_unusable(error):  # MySQL refuses this query to a user without rights on the table
                raise
            return False

    def _give_up(self, error: Exception) -> None:
        self._is_usable = False
        logger.warning(
            "the table %s cannot be used, so %s; call database.create_table() as a user who may, and grant access to "
            "the table: %s",
            self._table.name, self._loss, error,
        )  # fmt: skip


class OffsetHistories(_OptionalTable):
    """One row for each row of a checkpoint table. An offset without a row is trusted."""

    def __init__(self, engine: sa.Engine, checkpoints: sa.Table, idle_timeout_s: float | None) -> None:
        columns = [
            sa.Column(one.name, one.type, primary_key=one.primary_key, nullable=False, autoincrement=False)
            for one in map(checkpoints.c.__getitem__, _COPIED_COLUMNS)
        ]
        history = sa.Column("history", sa.String(32), nullable=False)
        table = sa.Table(f"{checkpoints.name}_history", sa.MetaData(), *columns, history)
        loss = "offsets from before a restore or recovery of the cluster are not detected"
        super().__init__(engine, table, idle_timeout_s, loss)

    def read(self, unit: LocalUnit) -> str:
        """Return the history of a partition's offset, or "" if it is unknown."""
        if self._is_usable:
            with self._unless_unusable(), self._engine.connect() as connection:
                return str(connection.scalar(sa.select(self._table.c.history).filter_by(**_key(unit))) or "")
        return ""

    def write(self, unit: LocalUnit, history: str) -> None:
        self._put(_key(unit), topic=unit.topic, history=history)


class LetterHistories(_OptionalTable):
    """One row for each dead-lettered message. Its digest identifies it in any cluster."""

    def __init__(self, engine: sa.Engine, checkpoints: sa.Table, idle_timeout_s: float | None) -> None:
        key = {name: checkpoints.c[name].type for name in ("consumer_group", "topic", "partition_number")}
        key |= {"message_offset": sa.BigInteger(), "digest": sa.String(32)}
        columns = [sa.Column(name, type_, primary_key=True, autoincrement=False) for name, type_ in key.items()]
        history = sa.Column("history", sa.String(32), nullable=False)
        table = sa.Table(f"{checkpoints.name}_letters", sa.MetaData(), *columns, history)
        super().__init__(engine, table, idle_timeout_s, "a restore of the cluster loses later dead letters")

    def of_other_histories(self, unit: LocalUnit, first: int, end: int, history: str) -> list[tuple[int, str]]:
        """Return the offsets and digests from ``first`` to before ``end``."""
        t = self._table.c
        wanted = sa.select(t.message_offset, t.digest).filter_by(**_names(unit)).order_by(t.message_offset)
        wanted = wanted.where(t.message_offset.between(first, end - 1), t.history != history)
        if self._is_usable:
            with self._unless_unusable(), self._engine.connect() as connection:
                return [(offset, digest) for offset, digest in connection.execute(wanted)]
        return []

    def write(self, unit: LocalUnit, offset: int, digest: str, history: str) -> None:
        self._put(_names(unit) | {"message_offset": offset, "digest": digest}, history=history)


def _names(unit: LocalUnit) -> dict[str, str | int]:
    return {"consumer_group": unit.group, "topic": unit.topic, "partition_number": unit.partition}


def _key(unit: LocalUnit) -> dict[str, str | int]:
    return {
        "cluster": unit.cluster,
        "consumer_group": unit.group,
        "topic_id": unit.topic_id,
        "partition_number": unit.partition,
    }
