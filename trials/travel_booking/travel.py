"""A booking saga in plain functions. Its parallel branches are threads."""

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from dataclasses import dataclass
from functools import partial
from typing import Any

from ledger import FOLDER, note

import corgi

app = corgi.App("travel")
SUPPLIERS = ("flight", "hotel", "car")


@dataclass
class Booking:
    number: int
    agency: str
    plan: str  # pay, cancel, silent, sold-out, slow or broken


@dataclass
class Leg:
    booking: Booking
    supplier: str


@app.around
def audit(job: corgi.Context) -> Iterator[None]:
    note("enter", job.id)
    try:
        yield
    except Exception as error:
        note("error", job.id, repr(error))
        raise
    finally:
        note("leave", job.id)


@app.job(key_rate="20/s", key_concurrency=8, timeout="3s", attempts=3, backoff="100ms")
def reserve(leg: Leg, job: corgi.Context) -> str:
    if leg.supplier == "hotel" and leg.booking.plan == "sold-out":
        raise corgi.FinalError("sold out")
    if leg.supplier == "car" and leg.booking.plan == "slow":
        while not job.abandoned:
            time.sleep(0.1)
        return ""
    note("reserve", leg.booking.number, [leg.supplier, job.idempotency_key("hold")])
    return f"{leg.supplier}-{leg.booking.number}"


@app.job(key_rate="20/s", key_concurrency=8)
def release(leg: Leg) -> None:
    note("release", leg.booking.number, leg.supplier)


def race(job: corgi.Context, name: str, **branches: Callable[[], Any]) -> str:
    """Return the name of the branch that ends first, or raise its error."""
    pool = ThreadPoolExecutor()
    futures = {branch: pool.submit(work) for branch, work in branches.items()}
    pool.shutdown(wait=False)
    wait(futures.values(), return_when=FIRST_COMPLETED)
    winner = job.sync.step(name, lambda: next(branch for branch in futures if futures[branch].done()), returns=str)
    futures[winner].result()
    return winner


def issue(booking: Booking) -> None:
    if booking.plan == "broken" and not (FOLDER / "repaired").exists():
        raise corgi.FinalError("the ticket printer is broken")
    note("ticket", booking.number)


@app.job(key_rate="50/s", key_concurrency=1000, timeout="30s")
def book(booking: Booking, job: corgi.Context) -> str:
    if os.environ.get("VERSION") == "2":
        job.sync.step("screen", note, "screen", booking.number)
    with ThreadPoolExecutor() as pool:
        holds = {name: pool.submit(job.sync.call, name, reserve, Leg(booking, name), key=name) for name in SUPPLIERS}
    held = [name for name, hold in holds.items() if hold.exception() is None]
    outcome = "unavailable"
    if len(held) == len(SUPPLIERS):
        timeout = "4s" if booking.plan == "silent" else "1d"
        waits = {name: partial(job.sync.wait_for, name, str, timeout=timeout) for name in ("pay", "cancel")}
        try:
            outcome = race(job, "decision", **waits)
        except corgi.WaitTimeoutError:
            outcome = "silent"
    if outcome != "pay":
        job.sync.call_all("release", release, [(name, Leg(booking, name)) for name in held])
        return outcome
    job.sync.step("ticket", issue, booking)
    job.sync.sleep("until-reminder", "2s")
    job.sync.step("remind", note, "remind", booking.number)
    return outcome


@app.job()
def invoice(agency: str) -> str:
    note("invoice", agency)
    return agency


@app.job()
def close_day(day: str) -> None:
    note("close", day)


@app.job(schedule="*/10 * * * * *")
def nightly(job: corgi.Context) -> None:
    day = str(job.message.header("corgi-scheduled-at"))
    note("night", day)
    invoice.sync.submit_batch([f"{day} {n}" for n in range(3)], then=close_day.message(day), dedup_id=day)


@app.job()
def refresh(agency: str) -> None:
    note("refresh", agency)
    time.sleep(1)
