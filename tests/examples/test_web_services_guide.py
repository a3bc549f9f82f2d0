"""The programs of docs/guides/web-services.md: the service as its server would call it, and the one without asyncio."""

from __future__ import annotations

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest

from corgi.testing.plugin import RunningBroker

DOCUMENT = Path(__file__).resolve().parents[2] / "docs/guides/web-services.md"
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
CONNECT = re.compile(r"\b(connect|connect_sync)\(\)")


def scope_of(number: int, servers: str) -> dict[str, Any]:
    """What a module with this block would hold."""
    scope: dict[str, Any] = {"__name__": "web"}
    code = BLOCK.findall(DOCUMENT.read_text(encoding="utf-8"))[number]
    exec(CONNECT.sub(rf"\1({servers!r})", code), scope)  # noqa: S102 - our own document
    return scope


async def post(app: Any, path: str, body: object, *extra: tuple[bytes, bytes]) -> tuple[int, Any]:
    """Status and answer."""
    told: list[dict[str, Any]] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": json.dumps(body).encode()}

    async def send(message: dict[str, Any]) -> None:
        told.append(message)

    headers = [(b"content-type", b"application/json"), *extra]
    scope = {"type": "http", "method": "POST", "path": path, "query_string": b"", "headers": headers}
    await app(scope, receive, send)
    return told[0]["status"], json.loads(b"".join(part.get("body", b"") for part in told[1:]))


async def test_the_service_takes_orders_and_handles_them(
    corgi_embedded: RunningBroker, capsys: pytest.CaptureFixture[str]
) -> None:
    for offset in range(2):  # it starts again on what is there
        app = scope_of(0, corgi_embedded.servers)["app"]
        told = ""
        async with asyncio.timeout(60), app.router.lifespan_context(app):
            status, answer = await post(app, "/orders", {"customer": "ada", "pieces": 3})
            assert (status, answer["offset"]) == (201, offset)
            assert (await post(app, "/orders", {"customer": "ada"}))[0] == 422
            while "packing for ada" not in told:
                await asyncio.to_thread(corgi_embedded.connect_sync().close)  # time passes
                told += capsys.readouterr().out


async def test_repeated_idempotency_key_stores_one_order(corgi_embedded: RunningBroker) -> None:
    app, order = scope_of(0, corgi_embedded.servers)["app"], {"customer": "ada", "pieces": 3}
    async with asyncio.timeout(60), app.router.lifespan_context(app):
        responses = [await post(app, "/orders", order, (b"idempotency-key", key)) for key in (b"a", b"a", b"b")]
    assert [(status, body["offset"]) for status, body in responses] == [(201, 0), (201, 0), (201, 1)]


async def test_synchronous_example_runs(corgi_embedded: RunningBroker) -> None:
    async with corgi_embedded.connect() as mq:
        await mq.topics.create("shop")
    scope = scope_of(1, corgi_embedded.servers)
    assert await asyncio.to_thread(scope["place_order"], "ada", 3) == 0
    await asyncio.to_thread(scope["mq"]().close)
