"""What type checkers see of an app's functions. This file is checked and never run.

Each line that must be rejected has an ignore comment. If a checker accepts the line, it reports the comment as unused.
"""

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import assert_type

import corgi
from corgi.contrib.sqlalchemy import AsyncStoredOutbox, StoredOutbox

app = corgi.App("shop")


@dataclass
class Order:
    pieces: int


@app.job(key_rate="10/s")
async def bill(order: Order) -> float:
    return order.pieces * 2.5


@app.job()
async def ship(order: Order, job: corgi.Context) -> str:
    return job.id


@app.job(timeout="1m")
def resize(name: str) -> bytes:
    return name.encode()


@app.job()
def render(pages: list[int], job: corgi.Context) -> int:
    return job.attempt


@app.job(schedule="@daily")
async def sweep() -> None: ...


@app.around
def plain_hook(job: corgi.Context) -> Iterator[None]:
    yield


@app.around
async def asynchronous_hook(job: corgi.Context) -> AsyncIterator[None]:
    yield


def with_outboxes(blocking: StoredOutbox, asynchronous: AsyncStoredOutbox) -> None:
    corgi.App("shop", outbox=blocking).outbox = asynchronous


async def calls(order: Order) -> None:
    assert_type(await (await bill.submit(order, key="a")).result(), float)
    assert_type(await ship.request(order), str)
    assert_type(await resize.job("id").result(), bytes)
    assert_type(await render.request([1]), int)
    assert_type(await (await bill.submit_batch([order], then=sweep.message())).results(), list[float | corgi.JobFailed])
    assert_type(await bill(order), float)
    assert_type(await ship(order), str)
    assert_type(resize("cat"), bytes)
    assert_type(render([1]), int)
    await sweep.submit()
    assert_type(await bill.submit_in(object(), order, key="a"), str)
    assert_type(resize.sync.submit_in(object(), "cat"), str)
    await bill.submit_in(object(), "order")  # type: ignore[arg-type]
    resize.sync.submit_in(object(), 7)  # type: ignore[arg-type]
    await bill.submit("order")  # type: ignore[arg-type]
    await bill.submit()  # type: ignore[call-arg]
    await bill.submit(order, kee="a")  # type: ignore[call-arg]
    await ship.request(7)  # type: ignore[arg-type]
    await bill.submit_batch([7])  # type: ignore[list-item]
    await sweep.submit(order)  # type: ignore[arg-type, call-arg]
    resize(7)  # type: ignore[arg-type]


def blocking_calls(order: Order) -> None:
    assert_type(bill.sync.submit(order).result(), float)
    assert_type(ship.sync.request(order), str)
    assert_type(resize.sync.job("id").result(), bytes)
    bill.sync.submit("order")  # type: ignore[arg-type]
    bill.sync.submit_batch([7])  # type: ignore[list-item]


async def count(order: Order) -> int:
    return order.pieces


async def steps(order: Order, job: corgi.Context) -> None:
    assert_type(await job.step("a", count, order), int)
    assert_type(await job.step("b", str.upper, "text", returns=str), str)
    assert_type(await job.call("c", bill, order, key="a"), float)
    assert_type(await job.call("d", sweep), None)
    assert_type(await job.call_all("e", resize, ["cat"]), list[bytes])
    assert_type(await job.call_all("f", bill, [order], return_failures=True), list[float | corgi.JobFailed])
    assert_type(await job.wait_for("g", Order, timeout="1d"), Order)
    assert_type(job.sync.call("h", render, [1]), int)
    await job.step("i", count, 7)  # type: ignore[arg-type]
    await job.call("j", bill, 7)  # type: ignore[misc]
    await job.call_all("k", bill, [7])  # type: ignore[misc]
