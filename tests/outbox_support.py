"""A stored outbox in SQLite whose relay runs only on request, in the test's event loop."""

import sqlalchemy as sa

from corgi.client.job_ids import parse_id
from corgi.client.results.outbox_jobs import OutboxValue
from corgi.contrib.jobs import Connection
from corgi.contrib.sqlalchemy import stored_outbox_table
from corgi.contrib.sqlalchemy.stored_table import StoredTable
from corgi.contrib.stored_outbox.relay import Relay
from corgi.contrib.stored_outbox.rows import job_columns_for, value_columns_for
from corgi.contrib.stored_outbox.statements import Statements
from results_support import TOPIC

TABLE = stored_outbox_table(sa.MetaData())


class Table:
    def __init__(self, servers, folder):
        self.engine = sa.create_engine(f"sqlite:///{folder}/shop.sqlite")
        TABLE.create(self.engine)
        self._servers = servers
        self._table = StoredTable(self.engine, TABLE, "shop")

    def submit(self, value, topic=TOPIC, **options):
        job_id, columns = job_columns_for("shop", topic, value, **options)
        self.execute(sa.insert(TABLE), columns)
        return job_id

    def send(self, job_id, name, value, dedup_id=None):
        self.execute(
            sa.insert(TABLE), value_columns_for("shop", OutboxValue.of(parse_id(job_id), name, value, dedup_id))
        )

    def execute(self, *statement):
        with self.engine.begin() as connection:
            result = connection.execute(*statement)
            return [row._asdict() for row in result] if result.returns_rows else None

    def relay(self):
        return Relay(Connection(self._servers, {}), self._transact, "shop")

    async def status(self):
        return await self._transact(Statements.status)

    async def flush(self):
        await self.relay().close()

    async def _transact(self, work):
        with self.engine.connect() as connection, self._table.begin(connection) as statements:
            return work(statements)
