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

        # Tie a message to a row in your own database: the prepared message stays invisible until the row is committed.
        database = sqlite3.connect(":memory:")
        database.execute("CREATE TABLE orders (id TEXT, message TEXT)")

        async def look_up(check: corgi.Check) -> bool:
            """Decide a message whose producer died before committing it. The cluster calls this, and the database
            knows.
            """
            found = database.execute("SELECT 1 FROM orders WHERE message = ?", (check.id,)).fetchone()
            return found is not None

        async with mq.answer("shop", look_up):
            prepared = await mq.prepare("accounts", "order o-1", key="ada", producer="shop")
            with database:
                database.execute("INSERT INTO orders VALUES ('o-1', ?)", (prepared.id,))
            await prepared.commit()

        for value in sorted([message.value or b"" async for message in mq.replay("accounts")]):
            print(value.decode())


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else CORGI_DEV))
