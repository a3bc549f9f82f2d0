"""Cancellations, retries and late approvals of pay runs. It prints each outcome with its lines of the ledger."""

import asyncio
import importlib
import os

from rig import Rig, running

import corgi


async def outcome(job) -> object:
    try:
        return await job.result(timeout="30s")
    except corgi.CorgiError as error:
        return str(error)[:200]


def lines(name: str) -> list[str]:
    return [line for line in c.LEDGER.read_text().splitlines() if line.startswith(name)]


async def until(name: str, count: int) -> None:
    async with asyncio.timeout(60):
        while len(lines(name)) < count:  # noqa: ASYNC110 - another process writes it
            await asyncio.sleep(0.05)


async def retry(function, name: str) -> object:
    letters = (await c.app.client()).dead_letters(function.topic, group="workers")
    return await letters.retry(lambda letter: f'"{name}"'.encode() in letter.value)


async def dead_run(name: str, **options):
    c.flag(f"{name}.broken").touch()
    job = await c.pay_run.submit(c.Run(name, **options), key=name)
    await outcome(job)
    c.flag(f"{name}.broken").unlink()
    return job


async def retry_run(name):
    job = await dead_run(name)
    await retry(c.pay_run, name)
    return await outcome(job)


async def retry_child_first(name):
    job = await dead_run(name, pause=1)
    await retry(c.pay, name)
    await retry(c.pay_run, name)
    return await outcome(job)


async def retry_child_last(name):
    job = await dead_run(name)
    await retry(c.pay_run, name)
    result = await outcome(job)
    return result, await retry(c.pay, name)


async def cancel_dead_run(name):
    job = await dead_run(name)
    return await job.cancel(), await retry(c.pay_run, name), await outcome(job)


async def cancel_retried_run(name):
    job = await dead_run(name, pause=3)
    await retry(c.pay, name)
    await retry(c.pay_run, name)
    await asyncio.sleep(1)
    cancelled = await job.cancel()
    await asyncio.sleep(4)
    return cancelled, await outcome(job), (await job.status()).steps


async def retry_beside_next_run(name):
    job = await dead_run(name)
    later = await c.pay_run.submit(c.Run(f"{name}2", patience="1m"), key=name)
    await until(f"{name}2", 1)
    await retry(c.pay_run, name)
    await asyncio.sleep(3)
    await later.send("approval", "ada")
    return await outcome(job), await outcome(later)


async def approve_dead_run(name):
    job = await c.pay_run.submit(c.Run(name, patience="1s"), key=name)
    first = await outcome(job)
    sent = await asyncio.gather(job.send("approval", "ada"), return_exceptions=True)
    await retry(c.pay_run, name)
    return first, sent, await outcome(job)


async def employee_leaves(name):
    job = await c.pay_run.submit(c.Run(name, staff=3, pause=2), key=name)
    await until(name, 2)
    c.flag(f"{name}.left").touch()
    return await outcome(job)


async def no_staff(name):
    return await outcome(await c.pay_run.submit(c.Run(name, staff=0), key=name))


async def cancel_while_paying(name):
    job = await c.pay_run.submit(c.Run(name, staff=3000), key=name)
    later = await c.pay_run.submit(c.Run(f"{name}2"), key=name)
    await until(name, 4)
    await job.cancel()
    c.record(name, "cancelled")
    return await outcome(job), await outcome(later)


async def unique_run(name):
    """Return whether a run is a duplicate while the first one waits, is dead, is retried and has succeeded."""

    async def is_duplicate() -> bool:
        other = await c.pay_run.submit(c.Run(f"{name}2", patience="1m"), key=name, unique=name)
        if not other.duplicate:
            await other.cancel()
        return other.duplicate

    job = await c.pay_run.submit(c.Run(name, patience="3s"), key=name, unique=name)
    await until(name, 1)
    duplicates = [await is_duplicate()]
    await outcome(job)
    duplicates.append(await is_duplicate())
    await retry(c.pay_run, name)
    duplicates.append(await is_duplicate())
    await job.send("approval", "ada")
    return await outcome(job), [*duplicates, await is_duplicate()]


async def report(scenario) -> None:
    name = scenario.__name__
    (result,) = await asyncio.gather(scenario(name), return_exceptions=True)
    await asyncio.sleep(3)
    print(
        f"{name}: {result!r}", *[line.removeprefix(name) for line in lines(name)[:40]], len(lines(name)), sep="\n    "
    )


async def without_workers(rig: Rig, worker) -> None:
    jobs = {name: await c.pay_run.submit(c.Run(name, patience="8s"), key=name) for name in ("off-early", "off-late")}
    jobs["off-cancel"] = await c.pay_run.submit(c.Run("off-cancel", staff=200), key="off")
    await until("off-cancel", 5)
    worker.terminate()
    await asyncio.to_thread(worker.wait)
    await jobs["off-early"].send("approval", "ada")
    await jobs["off-cancel"].cancel()
    c.record("off-cancel", "cancelled")
    await asyncio.sleep(12)
    await jobs["off-late"].send("approval", "ada")
    rig.worker(app="corner_app:app")
    for name, job in jobs.items():
        print(name, await outcome(job))
    await asyncio.sleep(3)
    print(*lines("off"), sep="\n")


async def main(rig: Rig) -> None:
    worker = rig.worker(app="corner_app:app")
    await asyncio.sleep(5)
    retries = [retry_run, retry_child_first, retry_child_last, retry_beside_next_run, approve_dead_run, unique_run]
    await asyncio.gather(*map(report, [*retries, cancel_dead_run, cancel_retried_run, employee_leaves, no_staff]))
    await report(cancel_while_paying)
    await without_workers(rig, worker)


if __name__ == "__main__":
    with running(database=False) as started:
        os.environ["LEDGER"] = str(started.folder / "ledger")
        c = importlib.import_module("corner_app")
        c.LEDGER.touch()
        asyncio.run(main(started))
