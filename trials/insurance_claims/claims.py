"""An insurer's claims handling. VERSION=2 adds a fraud check, a field, and another name for a function."""

import os
import random
import time
from dataclasses import dataclass
from decimal import Decimal

import sqlalchemy as sa

import corgi
from corgi.contrib.sqlalchemy import StoredOutbox, stored_outbox_table

VERSION = int(os.environ.get("VERSION", "1"))
engine = sa.create_engine(os.environ["DATABASE_URL"], pool_pre_ping=True, pool_size=10)
metadata = sa.MetaData()
ledger = sa.Table(
    "ledger",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("subject", sa.Text, index=True),
    sa.Column("event", sa.Text),
    sa.Column("detail", sa.Text),
    sa.Column("at", sa.Double, default=time.time),
)
outbox = StoredOutbox(engine, stored_outbox_table(metadata), producer="claims", relay=False)
app = corgi.App("claims", outbox=outbox, concurrency=12)


def note(subject: str, event: str, detail: object = "") -> None:
    with engine.begin() as connection:
        connection.execute(ledger.insert().values(subject=subject, event=event, detail=str(detail)))


def rows(subject: str | None = None, event: str | None = None) -> list[sa.Row]:
    query = ledger.select().order_by(ledger.c.id)
    if subject:
        query = query.where(ledger.c.subject == subject)
    if event:
        query = query.where(ledger.c.event == event)
    with engine.connect() as connection:
        return list(connection.execute(query))


@dataclass
class Claim:
    name: str
    policy: str
    shop: str
    amount: Decimal
    documents: int
    if VERSION > 1:
        channel: str = "web"


@dataclass
class Decision:
    adjuster: str
    approved: bool


@app.job(name="check_document", backoff="200ms")
def check(name: str) -> str:
    if random.random() < 0.05:
        raise ConnectionError("the scanner is busy")
    if "unreadable" in name and not rows("scanner", "repaired"):
        raise corgi.FinalError("unreadable document")
    return name


@app.job(key_rate="5/s")
def estimate(claim: Claim) -> Decimal:
    note(claim.shop, "estimate", claim.name)
    return claim.amount - Decimal("0.10")


def pay(claim: str, amount: Decimal, key: str) -> None:
    note(claim, "bank", f"{key} {amount}")
    if random.random() < 0.1:
        raise TimeoutError("the bank's reply is lost")


@app.job(backoff="200ms", partitions=3)
async def handle(claim: Claim, job: corgi.Context) -> str:
    await job.step("open", note, claim.name, "open", claim.policy)
    names = [f"{claim.name}/{number}" for number in range(claim.documents)]
    if await job.call_all("documents", check, names) != names:
        raise corgi.FinalError("WRONG results")
    if VERSION > 1:
        await job.call("fraud", check, "fraud")
    amount = await job.call("estimate", estimate, claim, key=claim.shop)
    job.progress("with the adjuster")
    try:
        decision = await job.wait_for("decision", Decision, timeout="2s" if "ignored" in claim.name else "7d")
    except corgi.WaitTimeoutError:
        outcome = "lapsed"
    else:
        outcome = "paid" if decision.approved else "refused"
    if outcome == "paid":
        await job.step("pay", pay, claim.name, amount, job.idempotency_key("pay"))
    await job.step("close", note, claim.name, "close", claim.policy)
    return outcome


@app.job(schedule="*/5 * * * * *")
async def nightly(job: corgi.Context) -> None:
    night = job.message.header("corgi-scheduled-at")
    await job.call("reserves", check, "reserves")
    await job.step("report", note, "night", "report", f"{night} {job.idempotency_key('report')}")
