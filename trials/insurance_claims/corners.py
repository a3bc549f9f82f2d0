"""Withdrawals, wrong decisions, retries and deploys. Each prints its outcome and its ledger."""

import asyncio
import sys
import time

from rig import Rig, running

import corgi


async def main(rig: Rig) -> None:
    import claims

    claims.metadata.create_all(claims.engine)
    import corner_app as jobs
    from claims import Decision, note, rows

    worker = rig.worker(app="corner_app:app")
    rig.relay()
    mq = await jobs.app.client()
    await (await jobs.echo.submit("ready")).result()
    await asyncio.sleep(2)

    def file(function, name: str, **options):
        with claims.engine.begin() as connection:
            return function.job(function.sync.submit_in(connection, name, **options))

    async def outcome(job) -> object:
        try:
            return await job.result(timeout="15s")
        except corgi.CorgiError as error:
            return f"{error.code}: {error.message}"

    async def until(name: str, event: str) -> None:
        for _ in range(150):
            if rows(name, event):
                return
            await asyncio.sleep(0.1)
        raise TimeoutError(event)

    async def dlq(action: str, topic: str, *options: str) -> str:
        return await asyncio.to_thread(rig.corgi, "dlq", action, f"corners.{topic}", "workers", *options)

    async def withdraw_while_paying(name, function=jobs.slow_payout):
        first, second = (file(function, f"{name}#{n}", key=name) for n in (1, 2))
        await until(name, "begin")
        await first.cancel()
        return await outcome(first), await outcome(second)

    async def withdraw_while_paying_plain(name):
        return await withdraw_while_paying(name, jobs.plain_payout)

    async def payout_times_out(name):
        return await outcome(file(jobs.hasty_payout, name))

    async def mistyped_decision(name):
        job = file(jobs.decide, name)
        await until(name, "run")
        await job.send("decision", {"adjuster": "ada", "approved": "yes"})
        first = await outcome(job)
        retried = await dlq("retry", "decide", "--id", job.id)
        await asyncio.sleep(1)
        try:
            sent = await job.send("decision", Decision("ada", True))
        except corgi.CorgiError as error:
            sent = error
        return first, retried, sent, await outcome(job)

    async def two_adjusters(name):
        job = file(jobs.decide, name)
        await until(name, "run")
        sent = await asyncio.gather(*(job.send("decision", Decision(who, True)) for who in "ab"))
        return sent, await outcome(job)

    async def forwarded_headers(name, function=jobs.forward):
        return await outcome(file(function, name))

    async def forwarded_headers_of_child(name):
        return await forwarded_headers(name, jobs.forward_in_child)

    async def operator_retries(name, action="retry", withdraw=False):
        job = file(jobs.fragile, name, key=name)
        await outcome(job)
        done = await dlq(action, "fragile", "--id", job.id)
        await asyncio.sleep(1)
        again = await outcome(job)
        note(name, "repaired")
        done += await dlq(action, "fragile", "--id", job.id)
        await until(name, "run")
        child = jobs.decide.job((await job.status()).steps[-1].children[0].id)
        await (job.cancel() if withdraw else child.send("decision", Decision("ada", True)))
        return done, again, await outcome(job), await outcome(child)

    async def operator_replays(name):
        return await operator_retries(name, "replay")

    async def withdraw_after_retry(name):
        return await operator_retries(name, withdraw=True)

    async def typed_values(name):
        return await outcome(file(jobs.typed, name))

    async def withdraw_while_waiting(name):
        job = file(jobs.compensating, name)
        await until(name, "reserved")
        await asyncio.sleep(1)
        await job.cancel()
        await asyncio.sleep(1)
        return await job.status()

    async def reminded(name):
        job = file(jobs.reminders, name)
        await asyncio.sleep(5)
        await job.send("decision", "yes")
        return await outcome(job)

    async def expiring_claim(name):
        job = file(jobs.fragile, name, expires="3s")
        note(name, "repaired")
        await asyncio.sleep(5)
        child = jobs.decide.job((await job.status()).steps[-1].children[0].id)
        await child.send("decision", Decision("ada", True))
        return await outcome(job)

    async def nightly(_name):
        await asyncio.to_thread(rig.corgi, "schedule", "fire", (await mq.schedules.list())[0].name)
        await until("nightly", "bank")
        await asyncio.sleep(1)
        note("nightly", "repaired")
        done = await dlq("retry", "night")
        await until("nightly", "done")
        return done

    async def fleet_customer(name):
        big = file(jobs.scans, 5000, key=name)
        await asyncio.sleep(2)
        start = time.monotonic()
        small = [await outcome(file(jobs.scans, 3, key=f"small-{n}")) for n in range(3)]
        seconds = time.monotonic() - start
        await big.cancel()
        await asyncio.sleep(3)
        return small, f"{seconds:.1f} s", await mq.queues.stats("corners.scan", group="workers")

    async def report(scenario) -> None:
        name = scenario.__name__
        try:
            found = await scenario(name)
        except (corgi.CorgiError, TimeoutError) as error:
            found = f"RAISED {error!r}"
        print(f"{name}: {found}\n   ", [(row.event, row.detail) for row in rows(name)])

    scenarios = [
        *(withdraw_while_paying, withdraw_while_paying_plain, payout_times_out, mistyped_decision, two_adjusters),
        *(forwarded_headers, forwarded_headers_of_child, operator_retries, operator_replays, withdraw_after_retry),
        *(typed_values, withdraw_while_waiting, reminded, expiring_claim, nightly, fleet_customer),
    ]
    await asyncio.gather(*(report(one) for one in scenarios if one.__name__ in (sys.argv[1:] or [one.__name__])))
    if sys.argv[1:]:
        return

    changed = [file(jobs.documents, name) for name in ("same:ab", "more:abc", "fewer:b", "reordered:ba")]
    moved = {name: file(jobs.refactored, name) for name in ("step-to-call", "call-to-step")}
    await asyncio.sleep(2)
    late, timely = file(jobs.decide, "late"), file(jobs.decide, "not-late")
    await until("not-late", "run")
    await asyncio.sleep(0.5)
    worker.terminate()
    await asyncio.sleep(0.5)
    await timely.send("decision", Decision("in time", True))
    await asyncio.sleep(4)
    print("send after the deadline:", await late.send("decision", Decision("too late", True)))
    rig.worker(version=2, app="corner_app:app")
    print("deadlines without workers:", await outcome(timely), await outcome(late))
    for job in changed:
        await job.send("go", "")
        print("changed documents:", await outcome(job))
    for name, job in moved.items():
        await job.send("go", "")
        print(f"{name}:", await outcome(job), [row.detail for row in rows(name, "bank")])


if __name__ == "__main__":
    with running() as started:
        asyncio.run(main(started))
