"""Small variants of the claim's flow, for `corners.py`. VERSION=2 changes some of them."""

import asyncio
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

from claims import VERSION, Decision, engine, note, outbox, rows

import corgi

app = corgi.App("corners", outbox=outbox)
outbox.start()


@app.job()
async def echo(name: str) -> str:
    note(name, "echo")
    return name


@app.job()
async def decide(name: str, job: corgi.Context) -> str:
    note(name, "run", job.id)
    try:
        return (await job.wait_for("decision", Decision, timeout="3s" if "late" in name else "7d")).adjuster
    except corgi.WaitTimeoutError:
        return "lapsed"


def transfer(name: str) -> None:
    note(name.split("#", maxsplit=1)[0], "begin", name)
    time.sleep(3)
    note(name.split("#", maxsplit=1)[0], "end", name)


@app.job()
async def slow_payout(name: str, job: corgi.Context) -> None:
    await job.step("pay", transfer, name)


@app.job()
def plain_payout(name: str, job: corgi.Context) -> None:
    job.sync.step("pay", transfer, name)


@app.job()
async def keyed(name: str, job: corgi.Context) -> str:
    await job.step("key", note, name, "key", job.idempotency_key("pay"))
    return job.idempotency_key("pay")


@app.job()
async def forward(name: str, job: corgi.Context) -> list[str]:
    """Pass the headers on, as one does for a tenant or a correlation ID."""
    headers = job.message.headers
    note(name, "headers", headers)
    jobs = [await keyed.submit(name, headers=headers) for _ in range(2)]
    with engine.begin() as connection:
        jobs += [keyed.job(keyed.sync.submit_in(connection, name, headers=headers)) for _ in range(2)]
    keys = [await submitted.result() for submitted in jobs]
    return keys + [await job.call(f"call{n}", keyed, name, headers=headers) for n in range(2)]


@app.job()
async def forward_in_child(name: str, job: corgi.Context) -> list[str]:
    return await job.call("child", forward, name)


@app.job()
async def fragile(name: str, job: corgi.Context) -> str:
    await job.step("pay", note, name, "bank", job.idempotency_key("pay"))
    if not rows(name, "repaired"):
        raise corgi.FinalError(name)
    return await job.call("decide", decide, name)


@app.job()
async def documents(name: str, job: corgi.Context) -> dict[str, str]:
    names = [f"{name}-{n}" for n in ("ab" if VERSION == 1 else name.split(":")[1])]
    results = await job.call_all("check", echo, names)
    await job.wait_for("go", str, timeout="7d")
    return dict(zip(names, results, strict=False))


@dataclass
class Reserve:
    amount: Decimal
    at: datetime
    shares: dict[int, tuple[str, float]]


def reserve() -> Reserve:
    return Reserve(Decimal("1.10"), datetime.now(UTC), {1: ("a", 0.1)})


@app.job()
async def typed(name: str, job: corgi.Context) -> None:
    note(name, "value", await job.step("reserve", reserve))
    await job.sleep("pause", "200ms")


@app.job()
async def compensating(name: str, job: corgi.Context) -> None:
    await job.step("reserve", note, name, "reserved")
    try:
        await job.wait_for("decision", str, timeout="7d")
    finally:
        if not job.waiting:
            note(name, "released")


@app.job(attempts=2, backoff="100ms")
async def reminders(name: str, job: corgi.Context) -> str:
    """Remind the adjuster after each second, until the one decision comes."""
    decision = asyncio.create_task(job.wait_for("decision", str, timeout="7d"))
    for number in range(100):
        pause = asyncio.create_task(job.sleep(f"pause{number}", "1s"))
        await asyncio.wait([decision, pause], return_when=asyncio.FIRST_COMPLETED)
        if decision.done():
            pause.cancel()
            return await decision
        await job.step(f"remind{number}", note, name, "reminded", number)
    return "never"


@app.job(timeout="1s", attempts=2, backoff="100ms")
async def hasty_payout(name: str, job: corgi.Context) -> None:
    await job.step("pay", transfer, name)


@app.job(schedule="0 3 * * *", attempts=1)
async def night(job: corgi.Context) -> None:
    await job.step("pay", note, "nightly", "bank", job.idempotency_key("pay"))
    if not rows("nightly", "repaired"):
        raise ConnectionError("the ledger is closed")
    await job.step("done", note, "nightly", "done")


@app.job()
async def payout(name: str, job: corgi.Context) -> None:
    note(name, "bank", job.idempotency_key("pay"))


@app.job()
async def refactored(name: str, job: corgi.Context) -> None:
    """Version 2 moves the payout between a step and a child, under the same name."""
    if (VERSION == 1) == (name == "step-to-call"):
        await job.step("pay", note, name, "bank", job.idempotency_key("pay"))
    else:
        await job.call("pay", payout, name)
    await job.wait_for("go", str, timeout="7d")


@app.job(key_concurrency=4, concurrency=8)
async def scan(number: int) -> int:
    await asyncio.sleep(0.02)
    return number


@app.job()
async def scans(count: int, job: corgi.Context) -> bool:
    return await job.call_all("scan", scan, [(job.message.key, n) for n in range(count)]) == list(range(count))
