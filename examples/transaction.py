"""Atomic publishing and prepared messages: python examples/transaction.py [HOST:PORT,…]"""

import asyncio
import sqlite3
import sys

import corgi

CORGI_DEV = "127.0.0.1:7450,127.0.0.1:7451,127.0.0.1:7452"  # any one node may be down


async def main(servers: str) -> None:
    async with corgi.connect(servers) as mq:
        await mq.topics.create("accounts", partitions=4, exist_ok=True)

        # Both messages are stored or neither is, even across partitions.
        async with mq.atomic() as tx:
            tx.publish("accounts", "-10", key="ada")
            tx.publish("accounts", "+10", key="bob")
        print("transferred", len(tx.receipt.messages), "messages")

        try:
            async with mq.atomic() as tx:
                tx.publish("accounts", "-99", key="ada")
                raise RuntimeError("not enough money")
        except RuntimeError as error:
            print(f"nothing of it happened: {error}")

        # Tie a message to a transaction of your database. corgi.contrib.sqlalchemy.Outbox does this for you.
        database = sqlite3.connect(":memory:")
        database.execute("CREATE TABLE outcomes (id TEXT PRIMARY KEY, committed INTEGER)")

        async def decide(check: corgi.Check) -> bool:
            """Decide a message whose producer is slow or dead. Only one of this insert and its own can commit."""
            with database:
                database.execute("INSERT OR IGNORE INTO outcomes VALUES (?, 0)", (check.id,))
            return bool(database.execute("SELECT committed FROM outcomes WHERE id = ?", (check.id,)).fetchone()[0])

        async with mq.answer("shop", decide):
            prepared = await mq.prepare("accounts", "order o-1", key="ada", producer="shop")
            with database:  # the order's own statements belong here too
                database.execute("INSERT INTO outcomes VALUES (?, 1)", (prepared.id,))
            await prepared.commit()

        for value in sorted([message.value or b"" async for message in mq.replay("accounts")]):
            print(value.decode())


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else CORGI_DEV))
