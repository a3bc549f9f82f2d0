"""The values and the ways of calling that the cases share."""

import asyncio
import contextlib
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

import corgi

SMALL, LARGE = b"x" * 100, b"x" * 1_000_000
WORKERS = {"group": "workers"}


@dataclass
class Order:
    number: int
    customer: str
    note: str = ""


async def each(items: int | Iterable[Any], call: Callable[[Any], Awaitable[Any]], callers: int = 32) -> list[Any]:
    """Return `call(item)` for all items, from several callers that each wait for their answer."""
    items = list(range(items) if isinstance(items, int) else items)
    results, positions = [None] * len(items), iter(range(len(items)))

    async def caller() -> None:
        for at in positions:
            results[at] = await call(items[at])

    await asyncio.gather(*[caller() for _ in range(callers)])
    return results


async def count(iterator: AsyncIterable[object]) -> int:
    return sum([1 async for _ in iterator])


async def nothing(_message: object) -> None:
    return None


async def echo(message: corgi.Message[bytes]) -> bytes | None:
    return message.value


@contextlib.asynccontextmanager
async def running(app: corgi.App, mq: corgi.Corgi) -> AsyncIterator[None]:
    stop = asyncio.Event()
    worker = asyncio.create_task(app.run(mq, stop=stop))
    await asyncio.sleep(0.3)
    try:
        yield
    finally:
        stop.set()
        await worker


async def pages(fetch: Callable[[str | None], Awaitable[corgi.Page[Any]]]) -> int:
    total, after = 0, None
    while True:
        page = await fetch(after)
        total, after = total + len(page.items), page.next
        if not after:
            return total


def drain(sqs: Any, url: str, left: int) -> None:
    while left:
        messages = sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, WaitTimeSeconds=5)["Messages"]
        entries = [{"Id": str(at), "ReceiptHandle": one["ReceiptHandle"]} for at, one in enumerate(messages)]
        sqs.delete_message_batch(QueueUrl=url, Entries=entries)
        left -= len(messages)
