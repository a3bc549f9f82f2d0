"""Bill 13 customers for four periods, and check the ledger. With --faults, also deploy and kill."""

import asyncio
import collections
import sys
import uuid
from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

from rig import Rig, running

CHANGES = 8


async def faults(rig: Rig, workers: list) -> None:
    await asyncio.sleep(4)
    workers[0].kill()
    workers[0] = rig.worker(2)
    await asyncio.sleep(4)
    for number in (1, 2):
        rig.nodes[number].kill()
        await asyncio.sleep(4)
        rig.node(number)
        await asyncio.sleep(5)
    workers[1].terminate()
    workers[1] = rig.worker(2)
    workers[2].kill()
    workers[2] = rig.relay()
    await asyncio.sleep(4)
    workers[0].kill()
    workers[0] = rig.worker(2)
    await asyncio.sleep(6)
    for action in ("stop", "start"):
        await asyncio.to_thread(rig.database, action)
        await asyncio.sleep(2)


async def main(rig: Rig) -> None:
    import billing as b

    async with b.engine.begin() as connection:
        await connection.run_sync(b.metadata.create_all)
    workers = [rig.worker(), rig.worker(), rig.relay()]
    await b.outbox.start()
    await asyncio.sleep(8)
    renewal = datetime.now(ZoneInfo("Europe/Berlin")) + b.PERIOD
    customers = [
        b.Subscription(
            customer_id=uuid.uuid4(), email="A@example.com", meters=2 if n else 200, declines=n % 4, renews_at=renewal
        )
        for n in range(13)
    ]

    async def live(customer: b.Subscription) -> None:
        name = str(customer.customer_id)
        for _ in range(2):  # a double click
            async with b.sessions.begin() as session:
                await b.subscription.submit_in(session, customer, name=name, key=name)
        job = b.subscription.named(name)
        for number in range(CHANGES):
            for event in (number, max(0, number - 2)):  # webhooks repeat
                async with b.sessions.begin() as session:
                    change = b.Change(number=event, new_plan=list(b.Plan)[event % 2])
                    await job.send_in(session, "changes", change, dedup_id=f"event {event}")
            await asyncio.sleep(3)
        async with b.sessions.begin() as session:
            await b.refund.submit_in(session, b.Invoice(f"{name}/0", Decimal(1)), name=name)
        last = await job.result(timeout="150s")
        if last.changes != tuple(range(CHANGES)) or last.renews_at.tzinfo != renewal.tzinfo:
            print("WRONG", last)

    await asyncio.gather(*map(live, customers), *([faults(rig, workers)] if "--faults" in sys.argv else []))
    await asyncio.sleep(3)
    async with b.engine.connect() as connection:
        rows = collections.Counter((row.kind, row.ref) for row in await connection.execute(b.ledger.select()))
    for customer in customers:
        for period in range(b.PERIODS):
            ref, paid = f"{customer.customer_id}/{period}", customer.declines < 3
            expected = {"invoice": 1, "email": 1, "credit taken": 1, "credit returned": not paid, "charge": paid}
            for kind, count in (expected | {"refund": period == 0}).items():
                if rows[kind, ref] != count:
                    print("WRONG", kind, ref, rows[kind, ref])
    print(collections.Counter(kind for kind, _ in rows.elements()), await b.outbox.status())
    await b.outbox.close()
    await b.engine.dispose()


if __name__ == "__main__":
    with running() as started:
        asyncio.run(main(started))
