"""A payroll back end. VERSION=2 selects the changed code of a deploy.

The bank is a mock in the same database. It pays once for each idempotency key, and fails before or after it has paid.
"""

import os
import random
from dataclasses import dataclass

import sqlalchemy as sa

import corgi
from corgi.contrib.sqlalchemy import stored_outbox_table

VERSION = int(os.environ.get("VERSION", "1"))
SCHEMA = """
create table runs (id serial primary key, company text, month int, staff int, state text default 'new', job text);
create unique index on runs (company, month) where state not in ('paid', 'expired', 'cancelled');
create table events (id serial, at timestamptz default clock_timestamp(), run int, what text, employee int);
create table transfers (key text primary key, run int, employee int, cents int);
create table closed_accounts (run int, employee int)
"""
engine = sa.create_engine(os.environ["DATABASE_URL"], pool_size=8, pool_pre_ping=True)
metadata = sa.MetaData()
unsent = stored_outbox_table(metadata)
app = corgi.App("payroll", concurrency=8)


@dataclass
class Run:
    id: int
    company: str
    staff: int
    patience: str = "10m"


@dataclass
class Slip:
    run: int
    employee: int
    cents: int = 0


def sql(statement: str, **values: object) -> list[sa.Row]:
    with engine.begin() as connection:
        result = connection.execute(sa.text(statement), values)
        return list(result) if result.returns_rows else []


def record(run: int, what: str, employee: int = -1) -> None:
    sql("insert into events (run, what, employee) values (:r, :w, :e)", r=run, w=what, e=employee)


def mark(run: int, state: str) -> None:
    sql("update runs set state = :state where id = :run and state != 'cancelled'", run=run, state=state)
    record(run, state)


def transfer(key: str, slip: Slip) -> str:
    record(slip.run, "bank", slip.employee)
    if random.random() < 0.1:
        raise ConnectionError("the bank is unavailable")
    sql("insert into transfers values (:key, :run, :employee, :cents) on conflict do nothing", key=key, **vars(slip))
    if sql("select from closed_accounts where run = :run and employee = :employee", **vars(slip)):
        raise TimeoutError("the bank does not answer for this account")
    if random.random() < 0.1:
        raise TimeoutError("the bank's answer was lost")
    return key


@app.job(key_concurrency=8, backoff="200ms", backoff_max="2s")
def payslip(slip: Slip) -> Slip:
    record(slip.run, "slip", slip.employee)
    return Slip(slip.run, slip.employee, 1000 + slip.employee)


@app.job(rate="40/s", key_concurrency=4, attempts=8, backoff="200ms", backoff_max="1s")
def pay(slip: Slip, job: corgi.Context) -> str:
    return job.sync.step("transfer", transfer, job.idempotency_key("transfer"), slip)


@app.job(backoff="200ms", backoff_max="2s", timeout="1m")
async def pay_run(run: Run, job: corgi.Context) -> int:
    await job.step("open", mark, run.id, "computing")
    slips = await job.call_all("slips", payslip, [(run.company, Slip(run.id, n)) for n in range(run.staff)])
    if VERSION == 2:
        await job.step("audit", record, run.id, "audit")
    await job.step("ask", mark, run.id, "asking")
    try:
        await job.wait_for("approval", str, timeout=run.patience)
    except corgi.WaitTimeoutError:
        await job.step("expire", mark, run.id, "expired")
        return 0
    await job.step("approved", mark, run.id, "paying")
    await job.call_all("pay", pay, [(run.company, slip) for slip in slips])
    await job.step("close", mark, run.id, "paid")
    return sum(slip.cents for slip in slips)


@app.job(schedule="* * * * *" if VERSION == 1 else "*/1 * * * *")
def remind() -> None:
    record(0, "reminders")
    for (run,) in sql("select id from runs where state = 'asking'"):
        record(run, "reminder")


def create_run(company: str, month: int, staff: int, patience: str = "10m") -> tuple[int, str]:
    """Insert a run and submit its job in one transaction. A second unfinished run of that month is refused."""
    with engine.begin() as connection:
        insert = sa.text("insert into runs (company, month, staff) values (:c, :m, :s) returning id")
        run = connection.scalar(insert, {"c": company, "m": month, "s": staff})
        job = pay_run.sync.submit_in(connection, Run(run, company, staff, patience), key=company)
        connection.execute(sa.text("update runs set job = :job where id = :run"), {"job": job, "run": run})
    return run, job
