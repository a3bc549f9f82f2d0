"""A contract review desk: an agent reads each page, a lawyer approves, and an account is billed."""

import asyncio
import os
from contextlib import asynccontextmanager
from decimal import Decimal

import httpx
import structlog
from fastapi import FastAPI
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlmodel import Field, SQLModel
from sqlmodel.ext.asyncio.session import AsyncSession

import corgi
from corgi.contrib.sqlalchemy import AsyncStoredOutbox, stored_outbox_table

engine = create_async_engine(os.environ["DESK_DATABASE"], pool_pre_ping=True)
sessions = async_sessionmaker(engine, class_=AsyncSession, expire_on_commit=False)
outbox = AsyncStoredOutbox(engine, stored_outbox_table(SQLModel.metadata), producer="desk")
app = corgi.App("desk", outbox=outbox)
model = httpx.AsyncClient(base_url=os.environ["DESK_MODEL"], trust_env=False)


class Entry(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    kind: str
    subject: str
    text: str = ""


class Contract(BaseModel):
    name: str
    customer: str
    pages: list[str]
    fee: Decimal = Decimal("1.10")


class Account(BaseModel):
    customer: str
    total: Decimal = Decimal(0)


@app.around
async def logged(job: corgi.Context):
    assert not structlog.contextvars.get_contextvars(), "another job's variables"
    structlog.contextvars.bind_contextvars(job=job.id)
    yield


async def ask(prompt: str) -> str:
    return (await model.get("/complete", params={"prompt": prompt})).raise_for_status().json()


async def record(session: AsyncSession, kind: str, subject: str, text: str) -> None:
    session.add(Entry(kind=kind, subject=subject, text=text))


async def archive(session: AsyncSession, contract: Contract, text: str) -> None:
    await record(session, "archived", contract.name, text)
    await account.named(contract.customer).send_in(session, "fees", contract.fee)


async def reindex_soon(customer: str) -> None:
    await reindex.submit(customer, key=customer, debounce="2s", debounce_max="10s")


@app.job(key_concurrency=4)
async def read_page(page: str) -> str:
    try:
        return await ask(page)
    except httpx.HTTPStatusError as error:
        if error.response.status_code == 422:
            raise corgi.FinalError("unreadable") from error
        raise


@app.job()
async def review(contract: Contract, job: corgi.Context) -> str:
    async with asyncio.TaskGroup() as group:
        pages = group.create_task(job.call_all("read", read_page, [(contract.customer, p) for p in contract.pages]))
        title = group.create_task(job.step("title", ask, contract.name, attempts=10))
    job.progress("drafted")
    if os.environ.get("VERSION") == "2" and await job.patched("risk"):
        await job.step("risk", ask, "risk")
    winner, lawyer = await job.race(
        "decision", yes=job.wait_for("yes", str, timeout=None), late=job.sleep("late", "1h")
    )
    text = f"{title.result()} {winner} {lawyer} {','.join(pages.result())}"
    await job.transaction("archive", sessions, archive, contract, text)
    await job.step("reindex", reindex_soon, contract.customer)
    return text


@app.job(continues=True)
async def account(state: Account, job: corgi.Context) -> Decimal:
    count = 0
    async for fee in job.receive("fees", Decimal):
        if not fee:
            break
        state.total += fee
        if (count := count + 1) == 3:
            await job.continue_as_new(state)
    return state.total


@app.job()
async def reindex(customer: str, job: corgi.Context) -> None:
    await job.transaction("note", sessions, record, "indexed", customer, "")


@app.job()
async def imported(name: str, job: corgi.Context) -> None:
    await job.transaction("note", sessions, record, "imported", name, "")


@asynccontextmanager
async def lifespan(_: FastAPI):
    async with outbox:
        yield


web = FastAPI(lifespan=lifespan)


@web.post("/contracts")
async def upload(contract: Contract) -> str:
    structlog.contextvars.bind_contextvars(request=contract.name)
    async with sessions.begin() as session:
        await record(session, "uploaded", contract.name, "")
        return await review.submit_in(session, contract, name=contract.name)


@web.post("/contracts/{name}/approval")
async def approve(name: str) -> None:
    async with sessions.begin() as session:
        await review.named(name).send_in(session, "yes", "ada", dedup_id=name)
