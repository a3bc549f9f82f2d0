"""SQL databases through SQLAlchemy: outboxes for publishing, and exactly-once consumption."""

from corgi.contrib.sqlalchemy.database import CONCURRENCY, CONCURRENCY_MAX, NAME, Database, Handler, StoredCheckpoint
from corgi.contrib.sqlalchemy.outbox import AsyncOutbox, Outbox
from corgi.contrib.sqlalchemy.outbox_sql import outbox_table
from corgi.contrib.sqlalchemy.stored_outbox import AsyncStoredOutbox, StoredOutbox
from corgi.contrib.sqlalchemy.stored_table import stored_outbox_table
from corgi.contrib.stored_outbox.rows import OutboxStatus

__all__ = [
    "CONCURRENCY",
    "CONCURRENCY_MAX",
    "NAME",
    "AsyncOutbox",
    "AsyncStoredOutbox",
    "Database",
    "Handler",
    "Outbox",
    "OutboxStatus",
    "StoredCheckpoint",
    "StoredOutbox",
    "outbox_table",
    "stored_outbox_table",
]
