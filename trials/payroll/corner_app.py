"""Small pay runs for corners.py. Each effect is a line in the file that LEDGER names."""

import asyncio
import os
import time
from dataclasses import dataclass
from pathlib import Path

import corgi

app = corgi.App("corner")
LEDGER = Path(os.environ["LEDGER"])


@dataclass
class Run:
    name: str
    staff: int = 2
    patience: str = ""
    pause: float = 0


@dataclass
class Slip:
    run: Run
    employee: int


def record(*words: object) -> None:
    with LEDGER.open("a") as ledger:
        ledger.write(" ".join(map(str, [*words, f"{time.time() % 1000:.2f}"])) + "\n")


def flag(name: str) -> Path:
    return LEDGER.with_name(name)


@app.job(rate="20/s", key_concurrency=4, attempts=2, backoff="2s")
async def pay(slip: Slip, job: corgi.Context) -> int:
    run, employee = slip.run, slip.employee
    await job.step("transfer", record, run.name, "paid", employee, job.idempotency_key("transfer"))
    await asyncio.sleep(run.pause)
    if employee == 0 and flag(f"{run.name}.broken").exists():
        raise ConnectionError("the receipt cannot be sent")
    return employee


@app.job()
async def pay_run(run: Run, job: corgi.Context) -> list[int]:
    await job.step("open", record, run.name, "open")
    if run.patience:
        await job.wait_for("approval", str, timeout=run.patience)
    staff = range(1 if flag(f"{run.name}.left").exists() else 0, run.staff)
    paid = await job.call_all("pay", pay, [(run.name, Slip(run, employee)) for employee in staff])
    await job.step("close", record, run.name, "close")
    return paid
