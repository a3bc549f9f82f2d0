"""A permit office with a flow of each kind, for release 0.10.0 and later. Each stays open until it is sent "go"."""

import asyncio
import datetime
import decimal
from dataclasses import dataclass

from traffic import note

import corgi

app = corgi.App("permits")


@dataclass
class Fee:
    case: str
    amount: decimal.Decimal
    due: datetime.datetime
    tags: frozenset[str] = frozenset()


def fee(case: str) -> Fee:
    due = datetime.datetime(2030, 1, 1, tzinfo=datetime.timezone(datetime.timedelta(hours=2)))
    return Fee(case, decimal.Decimal("12.50"), due, frozenset({"a"}))


def effect(name: str) -> str:
    note("effect", name)
    return name


def assess(case: str) -> Fee:
    return fee(effect(f"{case}/assess"))


async def gate(case: str, job: corgi.Context) -> None:
    await job.step("open", effect, f"{case}/open")
    note("key", case, job.idempotency_key("close"))
    assert await job.wait_for("go", str, timeout="1d") == case
    await job.step("close", effect, f"{case}/close")


@app.job(key_rate="100/s")
async def collect(due: Fee) -> Fee:
    effect(f"{due.case}/collect")
    return due


@app.job()
async def refuse(case: str) -> str:
    raise corgi.FinalError(effect(f"{case}/refuse"))


@app.job()
async def inspect(case: str, job: corgi.Context) -> str:
    await job.step("visit", effect, f"{case}/visit")
    await job.sleep("report", "25s")
    return await job.step("file", effect, f"{case}/file")


@app.job()
async def typed(case: str, job: corgi.Context) -> str:
    due = await job.step("assess", assess, case)
    paid = await job.call("collect", collect, due, key=case)
    many = await job.call_all("more", collect, [fee(f"{case}/{n}") for n in range(3)])
    await gate(case, job)
    assert paid == due == fee(f"{case}/assess")
    assert many == [fee(f"{case}/{n}") for n in range(3)]
    return case


@app.job()
async def branches(case: str, job: corgi.Context) -> str:
    await asyncio.gather(job.call("inspect", inspect, case), job.sleep("notice", "10s"), gate(case, job))
    return case


@app.job()
async def caught(case: str, job: corgi.Context) -> str:
    try:
        await job.call("check", refuse, case)
    except corgi.JobFailed:
        await job.step("appeal", effect, f"{case}/appeal")
    try:
        await job.wait_for("objection", str, timeout="2s")
    except corgi.WaitTimeoutError:
        await job.step("silence", effect, f"{case}/silence")
    await gate(case, job)
    return case


@app.job()
async def patched(case: str, job: corgi.Context) -> str:
    if hasattr(job, "patched") and await job.patched("online"):
        await job.step("online", effect, f"{case}/form")
    else:
        await job.step("paper", effect, f"{case}/form")
    await gate(case, job)
    return case


@app.job()
def blocking(case: str, job: corgi.Context) -> str:
    job.sync.step("open", effect, f"{case}/open")
    job.sync.sleep("pause", "5s")
    job.sync.wait_for("go", str, timeout="1d")
    job.sync.step("close", effect, f"{case}/close")
    return case


@app.job(schedule="*/5 * * * * *")
def sweep() -> None:
    note("sweep", "")


FLOWS = {"typed": typed, "branches": branches, "caught": caught, "patched": patched, "blocking": blocking}
