"""Stand-ins for the airline, the hotel, the payment provider and the mail service.

Like real ones, they act once for each idempotency key. Their records are in an SQLite file that all workers share.
"""

import os
import sqlite3
from contextlib import closing
from typing import NamedTuple

import corgi

PATH = os.environ.get("SUPPLIERS_FILE", "suppliers.sqlite")
_TABLE = "CREATE TABLE IF NOT EXISTS orders (key PRIMARY KEY, kind, trip, item, is_active, requests DEFAULT 1)"
_INSERT = "INSERT INTO orders (key, kind, trip, item, is_active) VALUES (?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET "


class Refused(corgi.FinalError):
    """A refusal that no retry can change."""


class Order(NamedTuple):
    kind: str
    trip: str
    item: str
    is_active: bool
    requests: int


class Supplier:
    def __init__(self, kind: str) -> None:
        self.kind = kind

    def order(self, key: str, trip: str, item: str) -> str:
        """Reserve or charge, and return the supplier's reference."""
        if item.startswith(("full", "expired")):
            raise Refused(f"{self.kind} refused: {item}")
        _execute(_INSERT + "requests = requests + 1", key, self.kind, trip, item, True)
        return f"{self.kind}-{trip}"

    def cancel(self, key: str, trip: str, item: str) -> None:
        """Release or refund. If the order has not arrived, it will have no effect."""
        _execute(_INSERT + "is_active = FALSE", key, self.kind, trip, item, False)


airline, hotel, payments, mail = map(Supplier, ("seat", "room", "payment", "mail"))


def orders() -> list[Order]:
    return [Order(*row) for row in _execute("SELECT kind, trip, item, is_active, requests FROM orders ORDER BY rowid")]


def _execute(statement: str, *values: object) -> list[tuple]:
    with closing(sqlite3.connect(PATH, timeout=60, autocommit=True)) as connection:
        connection.execute(_TABLE)
        return connection.execute(statement, values).fetchall()
