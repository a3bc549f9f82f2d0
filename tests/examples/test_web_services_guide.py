"""The programs of docs/guides/web-services.md: the service as its server would call it, and the one without asyncio."""

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest

from corgi.testing.plugin import RunningBroker
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


DOCUMENT = Path(__file__).resolve().parents[2] / "docs/guides/web-services.md"
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
CONNECT = re.compile(r"\b(connect|connect_sync)\(\)")


def scope_of(number: int, servers: str) -> dict[str, Any]:
    """Run a block as a module, and return its globals."""
    scope: dict[str, Any] = {"__name__": "web"}
    code = BLOCK.findall(DOCUMENT.read_text(encoding="utf-8"))[number]
    code = code.replace('timeout="2s"', f"timeout={PATIENCE_S}")
    exec(CONNECT.sub(rf"\1({servers!r})", code), scope)  # noqa: S102 - our own document
    return scope


async def post(app: Any, path: str, body: object, *extra: tuple[bytes, bytes]) -> tuple[int, Any]:
    """Return the status and the body of the response."""
    sent: list[dict[str, Any]] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": json.dumps(body).encode()}

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    headers = [(b"content-type", b"application/json"), *extra]
    scope = {"type": "http", "method": "POST", "path": path, "query_string": b"", "headers": headers}
    await app(scope, receive, send)
    return sent[0]["status"], json.loads(b"".join(part.get("body", b"") for part in sent[1:]))


async def test_the_service_takes_orders_and_handles_them(
    corgi_embedded: RunningBroker, capsys: pytest.CaptureFixture[str]
) -> None:
    for offset in range(2):  # the second start finds the topic and its offsets
        app = scope_of(0, corgi_embedded.servers)["app"]
        async with app.router.lifespan_context(app):
            status, answer = await post(app, "/orders", {"customer": "ada", "pieces": 3})
            assert (status, answer["offset"]) == (201, offset)
            assert (await post(app, "/orders", {"customer": "ada"}))[0] == 422
            await eventually(lambda: "packing for ada" in capsys.readouterr().out)


async def test_repeated_idempotency_key_stores_one_order(corgi_embedded: RunningBroker) -> None:
    app, order = scope_of(0, corgi_embedded.servers)["app"], {"customer": "ada", "pieces": 3}
    async with app.router.lifespan_context(app):
        responses = [await post(app, "/orders", order, (b"idempotency-key", key)) for key in (b"a", b"a", b"b")]
    assert [(status, body["offset"]) for status, body in responses] == [(201, 0), (201, 0), (201, 1)]


async def test_synchronous_example_runs(corgi_embedded: RunningBroker) -> None:
    async with corgi_embedded.connect() as mq:
        await mq.topics.create("shop")
    scope = scope_of(1, corgi_embedded.servers)
    assert await asyncio.to_thread(scope["place_order"], "ada", 3) == 0
    await asyncio.to_thread(scope["mq"]().close)
