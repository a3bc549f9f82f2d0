"""SQL databases through SQLAlchemy: an outbox for publishing, and exactly-once consumption."""

from corgi.contrib.sqlalchemy.database import CONCURRENCY, CONCURRENCY_MAX, NAME, Database, Handler, StoredCheckpoint
from corgi.contrib.sqlalchemy.outbox import AsyncOutbox, Outbox
from corgi.contrib.sqlalchemy.outbox_sql import outbox_table

__all__ = [
    "CONCURRENCY",
    "CONCURRENCY_MAX",
    "NAME",
    "AsyncOutbox",
    "Database",
    "Handler",
    "Outbox",
    "StoredCheckpoint",
    "outbox_table",
]
