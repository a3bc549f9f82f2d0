"""Subscription billing: plan changes, metered usage, invoices, credit, dunning and refunds."""

import enum
import os
import random
import uuid
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Annotated, Literal

import pydantic
import sqlalchemy as sa
from pydantic.alias_generators import to_camel
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

import corgi
from corgi.contrib.sqlalchemy import AsyncStoredOutbox, stored_outbox_table

VERSION = int(os.environ.get("VERSION", "1"))
PERIOD, PERIODS = timedelta(seconds=12), 4
engine = create_async_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
sessions = async_sessionmaker(engine)
metadata = sa.MetaData()
ledger = sa.Table(
    "ledger",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("kind", sa.Text),
    sa.Column("ref", sa.Text),
    sa.Column("amount", sa.Numeric),
    sa.Column("once", sa.Text, unique=True),
)
outbox = AsyncStoredOutbox(engine, stored_outbox_table(metadata), producer="billing")
app = corgi.App("billing", outbox=outbox, concurrency=12)


class Plan(enum.Enum):
    BASIC = "9.90"
    TEAM = "49.00"


class Model(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(alias_generator=to_camel, validate_by_name=True, frozen=True)


class Subscription(Model):
    customer_id: uuid.UUID
    email: Annotated[str, pydantic.AfterValidator(str.lower)]
    plan: Plan = Plan.BASIC
    meters: int
    declines: int
    period: int = 0
    renews_at: pydantic.AwareDatetime
    changes: tuple[int, ...] = ()
    if VERSION > 1:
        tax_rate: Decimal = Decimal(0)


class Change(Model):
    kind: Literal["change"] = "change"
    number: int
    new_plan: Plan


@dataclass(frozen=True)
class Invoice:
    ref: str
    total: Decimal
    declines: int = 0


class DeclinedError(Exception):
    pass


async def record(kind: str, ref: str, amount: Decimal = Decimal(0), once: str | None = None) -> None:
    insert = sa.dialects.postgresql.insert(ledger).values(kind=kind, ref=ref, amount=amount, once=once)
    async with engine.begin() as connection:
        await connection.execute(insert.on_conflict_do_nothing())


@app.job(key_concurrency=4)
async def rate(meter: int) -> Decimal:
    return Decimal(meter) / 100


@app.job()
async def email(invoice: Invoice, job: corgi.Context) -> None:
    await record("email", invoice.ref, once=job.idempotency_key("email"))


async def issue(session: AsyncSession, invoice: Invoice) -> Invoice:
    await session.execute(sa.insert(ledger).values(kind="invoice", ref=invoice.ref, amount=invoice.total))
    await email.submit_in(session, invoice)
    return invoice


async def book(session: AsyncSession, kind: str, invoice: Invoice) -> None:
    await session.execute(sa.insert(ledger).values(kind=kind, ref=invoice.ref, amount=invoice.total))


@app.job()
async def take_credit(invoice: Invoice, job: corgi.Context) -> None:
    await job.transaction("take", sessions, book, "credit taken", invoice)


@app.job()
async def return_credit(invoice: Invoice, job: corgi.Context) -> None:
    await job.transaction("return", sessions, book, "credit returned", invoice)


@app.job()
async def refund(invoice: Invoice, job: corgi.Context) -> None:
    await job.transaction("refund", sessions, book, "refund", invoice)


async def charge(invoice: Invoice, attempt: int, key: str) -> None:
    """Charge a card at a gateway that loses some of its replies."""
    if attempt < invoice.declines:
        raise DeclinedError(invoice.ref)
    await record("charge", invoice.ref, invoice.total, once=key)
    if random.random() < 0.2:
        raise ConnectionResetError


@app.job()
async def collect(invoice: Invoice, job: corgi.Context) -> bool:
    try:
        async with job.saga() as saga:
            await saga.call("credit", take_credit, invoice, undo=return_credit)
            for attempt in range(3):
                name = f"charge {attempt}"
                try:
                    await job.step(name, charge, invoice, attempt, job.idempotency_key(name), final=DeclinedError)
                except DeclinedError:
                    if attempt == 2:
                        raise
                    card = job.wait_for(f"card {attempt}", str, timeout=None)
                    await job.race(f"dunning {attempt}", card=card, due=job.sleep(f"grace {attempt}", "1s"))
                else:
                    break
    except DeclinedError:
        return False
    return True


@app.job(continues=True)
async def subscription(state: Subscription, job: corgi.Context) -> Subscription:
    ref = f"{state.customer_id}/{state.period}"
    usage = await job.call_all("usage", rate, range(state.meters))
    invoice = Invoice(ref, Decimal(state.plan.value) + sum(usage), state.declines)
    invoice = await job.transaction("invoice", sessions, issue, invoice)
    if VERSION > 1 and await job.patched("tax"):
        await job.transaction("tax", sessions, book, "tax", invoice)
    await job.call("collect", collect, invoice, key=str(state.customer_id))
    async for change in job.receive("changes", Change, until=state.renews_at):
        state = state.model_copy(update={"plan": change.new_plan, "changes": (*state.changes, change.number)})
    if state.period + 1 == PERIODS:
        return state
    renewal: datetime = state.renews_at + PERIOD
    return await job.continue_as_new(state.model_copy(update={"period": state.period + 1, "renews_at": renewal}))


@app.job(schedule="* * * * *")
async def revenue() -> None:
    await record("report", "revenue")
