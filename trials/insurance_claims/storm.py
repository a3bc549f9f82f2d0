"""The claims after a storm, checked against the ledger. `--faults` deploys and kills."""

import asyncio
import collections
import itertools
import sys
import time
from decimal import Decimal

from rig import Rig, running

import corgi

KINDS = {
    "good": "paid",
    "bad": "refused",
    "ignored": "lapsed",
    "withdrawn": "cancelled",
    "unreadable": "paid",
}


async def faults(rig: Rig, workers: list, relay) -> None:
    for turn in range(6):
        await asyncio.sleep(2)
        relay.kill()
        relay = rig.relay()
        old = workers.pop(0)
        old.terminate() if turn % 2 else old.kill()
        workers.append(rig.worker(version=2 if turn else 1))
        await asyncio.sleep(1)
        number = turn % 3 + 1
        rig.nodes[number].kill()
        rig.nodes[number].wait()
        await asyncio.sleep(2)
        rig.node(number)


async def main(rig: Rig) -> None:
    from claims import Claim, Decision, app, engine, handle, ledger, metadata, note, outbox, rows

    metadata.create_all(engine)
    outbox.start()
    workers, relay = [rig.worker(), rig.worker()], rig.relay()
    mq = await app.client()
    await asyncio.sleep(4)
    chaos = asyncio.create_task(faults(rig, workers, relay) if "--faults" in sys.argv else asyncio.sleep(0))
    outcomes, seconds, errors = {}, {}, collections.Counter()

    def store(claim: Claim, commit: bool) -> str:
        with engine.connect() as connection:
            connection.execute(ledger.insert().values(subject=claim.name, event="filed", detail=claim.policy))
            job_id = handle.sync.submit_in(connection, claim, key=claim.policy)
            connection.commit() if commit else connection.rollback()
        return job_id

    async def follow(name: str, kind: str, job) -> None:
        start, acted = time.monotonic(), False
        while time.monotonic() - start < 110:
            await asyncio.sleep(1)
            try:
                status = await job.status()
                if status.state == "dead" and kind == "unreadable":
                    note("scanner", "repaired")
                    await mq.dead_letters("claims.handle", group="workers").retry()
                elif status.ended:
                    outcomes[name] = await job.result() if status.state == "succeeded" else status.state
                    seconds[name] = round(time.monotonic() - start)
                    return
                elif not acted and any(step.name == "decision" for step in status.steps):
                    if kind == "withdrawn":
                        await job.cancel()
                    elif kind != "ignored":
                        await job.send("decision", Decision("ada", kind != "bad"))
                    acted = True
            except corgi.CorgiError as error:
                errors[f"{error.code}: {error.message[:80]}"] += 1
        outcomes[name] = await job.status()

    tasks, expected = [], {}
    for number, (turn, customer) in enumerate(itertools.product(range(5), range(12))):
        kind = list(KINDS)[(turn + customer) % 5]
        name = f"{kind}-{customer}-{turn}"
        documents = 300 if customer == 0 else 3
        claim = Claim(name, f"policy-{customer}", f"shop-{number % 2}", Decimal("100.10"), documents)
        job_id = await asyncio.to_thread(store, claim, True)
        await asyncio.to_thread(store, Claim("rolled-back", claim.policy, "", Decimal(1), 1), False)
        expected[name] = KINDS[kind]
        tasks.append(asyncio.create_task(follow(name, kind, handle.job(job_id))))
        await asyncio.sleep(0.35)
    await asyncio.gather(chaos, *tasks)

    print("wrong outcomes:", {name: found for name, found in outcomes.items() if found != expected[name]})
    payouts = collections.Counter(name for name, _ in {(row.subject, row.detail) for row in rows(event="bank")})
    print("wrong payouts:", [name for name in expected if payouts[name] != (expected[name] == "paid")])
    print("rolled back:", rows("rolled-back"))
    overlaps, current = [], {}
    for row in rows():
        if row.event == "open":
            current[row.detail] = row.subject
        elif row.event == "close" and current[row.detail] != row.subject and "unreadable" not in row.subject:
            overlaps.append(row.subject)
    print("overlaps:", overlaps)
    nights = {row.detail for row in rows("night")}
    print("nights, times and keys:", len(nights), *(len({night.split()[n] for night in nights}) for n in (0, 1)))
    times = [row.at for row in rows("shop-0")]
    print("most estimates of a shop in 1 s:", max(sum(at <= t < at + 1 for t in times) for at in times))
    print("slowest claim:", max(seconds.values()), "s; errors of the status page:", dict(errors))
    print(outbox.status(), rig.corgi("tx", "list"), rig.corgi("dlq", "errors", "claims.handle", "workers"))


if __name__ == "__main__":
    with running() as started:
        asyncio.run(main(started))
