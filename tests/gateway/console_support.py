"""Helpers for tests of the console."""

import asyncio
import html
import re
from typing import Any

import httpx

import corgi
from waiting import eventually

HOSTILE = "=1+1\"'><script>alert(1)</script><img src=x onerror=alert(1)>{{7*7}}/../&a=b#\u202e"


async def page_with(http: httpx.AsyncClient, address: str, text: str) -> str:
    """Reload a page until it shows ``text``, as its live updates would."""

    async def page() -> str:
        response = await http.get(address)
        if text in response.text:
            return response.text
        assert response.status_code == 200, response.text
        return ""

    return await eventually(page, f"{address} does not show {text!r}")


def link(page: str, part: str) -> str:
    """Return the first link of a page whose address contains ``part``."""
    page = page.partition('id="alerts"')[2]
    return next(address for address in map(html.unescape, re.findall(r'href="([^"]*)"', page)) if part in address)


def hidden_fields(page: str) -> dict[str, str]:
    found = re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', page)
    return {name: html.unescape(value) for name, value in found}


async def submit(http: httpx.AsyncClient, address: str, **fields: str) -> httpx.Response:
    """Open a form, post it with its hidden fields, and follow the redirect."""
    form = await http.get(address)
    assert form.status_code == 200, form.text
    return await http.post(address, data={**hidden_fields(form.text), **fields}, follow_redirects=True)


async def fail_with_traceback(mq: corgi.Corgi, topic: str, group: str, count: int) -> None:
    """Dead-letter ``count`` messages with an exception whose text is the message's value."""
    stop, seen = asyncio.Event(), []

    def look_up_customer(message: Any) -> None:
        seen.append(message)
        if len(seen) == count:
            stop.set()
        raise LookupError(message.value.decode())

    await mq.run(look_up_customer, topic, group=group, start="earliest", attempts=1, stop=stop)


async def sqs_queues(mq: corgi.Corgi, dead_letter_queue: str, *sources: str) -> None:
    """Create topics as the SQS API does."""
    settings: dict[str, Any] = {"queues": True, "keyless": True, "cleanup": "settled", "cleanup_groups": "sqs"}
    await mq.topics.create(dead_letter_queue, partitions=1, **settings)
    for source in sources:
        await mq.topics.create(source, partitions=1, redrive_topic=dead_letter_queue, redrive_attempts=1, **settings)


async def consume(mq: corgi.Corgi, topic: str, group: str, count: int) -> None:
    """Handle ``count`` messages, and reject those with an "error" header, giving it as the reason."""
    stop, seen = asyncio.Event(), []

    def handler(message: Any) -> None:
        if (error := message.header("error")) is not None:
            message.reject(error.decode())
        seen.append(message)
        if len(seen) == count:
            stop.set()

    await mq.run(handler, topic, group=group, start="earliest", stop=stop)
