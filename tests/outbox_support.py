"""A stored outbox in SQLite whose relay runs only on request, in the test's event loop."""

import sqlalchemy as sa

from corgi.contrib.jobs import Connection
from corgi.contrib.sqlalchemy import stored_outbox_table
from corgi.contrib.sqlalchemy.stored_table import StoredTable
from corgi.contrib.stored_outbox.relay import Relay
from corgi.contrib.stored_outbox.rows import job_columns_for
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
        with self.engine.begin() as connection:
            connection.execute(sa.insert(TABLE), columns)
        return job_id

    async def status(self):
        return await self._transact(Statements.status)

    async def flush(self):
        await Relay(Connection(self._servers, {}), self._transact, "shop").close()

    async def _transact(self, work):
        with self.engine.connect() as connection, self._table.begin(connection) as statements:
            return work(statements)
