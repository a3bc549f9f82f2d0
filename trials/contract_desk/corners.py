"""Ordinary code in the corners of flows. Each line shows an outcome beside the right one."""

import asyncio
import dataclasses
import functools
import os
import tempfile
from datetime import UTC, datetime
from decimal import Decimal

import httpx
import structlog
from pydantic import BaseModel
from rig import free_port
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlmodel import Field, SQLModel

import corgi
from corgi.contrib.sqlalchemy import AsyncStoredOutbox, stored_outbox_table

os.environ["CORGI_CLUSTER"] = f"127.0.0.1:{free_port()}"
app, scenes = corgi.App("corners"), []
engine = create_async_engine(f"sqlite+aiosqlite:///{tempfile.mkdtemp()}/corners.sqlite")
sessions, unsent = async_sessionmaker(engine, expire_on_commit=False), stored_outbox_table(SQLModel.metadata)
NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)


def scene(right: object, drive=None, **options):
    return lambda function: scenes.append((app.job(attempts=2, **options)(function), right, drive))


class Invoice(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    total: Decimal
    due: datetime


@dataclasses.dataclass
class Agent:
    name: str

    @functools.cached_property
    def http(self) -> httpx.Client:
        return httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(429, headers={"retry-after": "7"})))


class Chat(BaseModel):
    turns: list[str] = []


@app.job()
async def echo(number: int) -> int:
    await asyncio.sleep(number % 3 / 10)
    if number < 0:
        raise corgi.FinalError("negative")
    return number


async def replay(job: corgi.Context) -> None:
    await job.sleep("replay", "2s")


async def post_forty(job) -> None:
    for number in range(40):
        await job.send("mail", number)
        await asyncio.sleep(number % 5 / 20)


@scene("dead")
async def failed_child_in_a_task_group(job: corgi.Context) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(job.call("bad", echo, -1))
        group.create_task(job.sleep("long", "1h"))


@scene(True)
async def order_of_as_completed(job: corgi.Context) -> bool:
    order = [await one for one in asyncio.as_completed([job.call(f"c{n}", echo, n) for n in range(12)])]
    first = await job.step("order", list, order, returns=list[int])
    await replay(job)
    return first == order


@scene(list(range(40)), post_forty)
async def mailbox_in_a_race(job: corgi.Context) -> list[int]:
    got, turn = [], 0
    while len(got) < 40:
        turn += 1
        mail, tick = anext(job.receive("mail", int)), job.sleep(f"tick{turn}", "100ms")
        winner, value = await job.race(f"race{turn}", mail=mail, tick=tick)
        got += [value] if winner == "mail" else []
        if value == 39:
            break
    return got


@scene(list(range(40)), post_forty, continues=True)
async def mail_while_continuing(got: list[int] = [], job: corgi.Context = None) -> list[int]:  # noqa: B006
    async for number in job.receive("mail", int, timeout="10s"):
        got.append(number)
        if number == 39:
            break
        await job.continue_as_new(got)
    return got


async def cancel_soon(job) -> None:
    await asyncio.sleep(3)
    await job.cancel()


@scene("cancelled", cancel_soon, continues=True)
async def cancelled_while_continuing(job: corgi.Context) -> None:
    await asyncio.sleep(0.02)
    await job.continue_as_new()


@scene("dead")
async def row_as_a_value(job: corgi.Context) -> list[str]:
    row = await job.step("load", lambda: Invoice(id=1, total=Decimal("1.5"), due=NOON), returns=Invoice)
    await replay(job)
    return [type(row.total).__name__, type(row.due).__name__]


async def save(session, row: Invoice) -> None:
    session.add(row)


@scene("dead")
async def row_gets_its_key_in_a_step(job: corgi.Context) -> int | None:
    row = Invoice(total=Decimal(1), due=NOON)
    await job.transaction("save", sessions, save, row)
    await replay(job)
    return row.id


@scene(429)
async def argument_with_a_cached_client(job: corgi.Context) -> int:
    return await job.step("ask", lambda agent: agent.http.get("http://a.invalid").status_code, Agent("a"), returns=int)


@scene("dead")
async def caught_error_of_httpx(job: corgi.Context) -> list[int | str | None]:
    try:
        await job.step("ask", lambda: Agent("a").http.get("http://a.invalid").raise_for_status(), returns=None)
    except httpx.HTTPStatusError as error:
        seen = [error.response.status_code, error.response.headers.get("retry-after")]
    await replay(job)
    return seen


@scene(["q", "1", "2", "3"])
async def conversation_grows(job: corgi.Context) -> list[str]:
    chat = await job.step("open", lambda: Chat(turns=["q"]), returns=Chat)
    for turn in range(3):
        chat.turns.append(await job.step(f"ask{turn}", lambda chat: str(len(chat.turns)), chat, returns=str))
        await job.sleep(f"think{turn}", "500ms")
    return chat.turns


@scene(["a", "b"])
async def variables_of_branches(job: corgi.Context) -> list[str]:
    async def branch(name: str) -> str:
        structlog.contextvars.bind_contextvars(who=name)
        await job.sleep(f"wait {name}", "1s")
        return await job.step(name, lambda: structlog.contextvars.get_contextvars()["who"], returns=str)

    return [(await job.race("a or", a=branch("a")))[1], *await asyncio.gather(branch("b"))]


@scene("dead")
def forgotten_sync_of_a_step(job: corgi.Context) -> None:
    job.step("charge", print, "charged", returns=None)


@scene("dead")
def forgotten_sync_of_a_submit() -> None:
    echo.submit(1)


@scene("dead")
async def forgotten_await(job: corgi.Context) -> None:
    job.sleep("cool off", "1h")
    await job.step("charge", print, "charged too early", returns=None)


async def play(function, right: object, drive) -> None:
    job = await function.submit()
    if drive:
        await drive(job)
    try:
        got = why = await job.result("40s")
    except corgi.CorgiError as error:
        got, why = getattr(error, "state", error.code), error.message
    print("ok   " if got == right else "WRONG", function.topic, f"{why!s:.230}", flush=True)


async def main() -> None:
    async with engine.begin() as connection:
        await connection.run_sync(SQLModel.metadata.create_all)
    async with corgi.embedded() as mq:
        os.environ["CORGI_CLUSTER"] = mq.servers
        async with AsyncStoredOutbox(engine, unsent, producer="corners"):
            worker = asyncio.create_task(app.run(stop=(stop := asyncio.Event())))
            await asyncio.gather(*(play(*one) for one in scenes))
            stop.set()
            await worker
    await engine.dispose()


if __name__ == "__main__":
    asyncio.run(main())
