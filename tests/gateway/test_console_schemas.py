"""Messages with a schema in the console and its search."""

import html
import re
from collections.abc import AsyncIterator

import pytest
from console_support import HOSTILE, consume, link, page_with
from gateway_support import Site, embedded_site

from corgi.gateway.console import decoding
from corgi.gateway.console.formats import url
from schema_support import fake_registry, framed, order

pytestmark = pytest.mark.long

UNKNOWN = framed(99, b"\xff")


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(decoding, "TIMEOUT_S", 60.0)
    with fake_registry() as registry:
        async with embedded_site(schema_registry=registry.url, timeout_s=60) as running:
            yield running


async def test_the_console_shows_and_searches_decoded_messages(site: Site) -> None:
    mq, http = site.mq, site.http
    await mq.topics.create("orders", queues=True)
    await mq.publish("orders", order(HOSTILE, 1), key=order("key", 0), headers={"error": b"no"})
    await mq.publish_many("orders", [("k", value) for value in (UNKNOWN, b"\xff\xfe", order("queued", 1))])
    await mq.publish_many("orders", [("many", order(f"n{i}", 7 if i % 3 else 8)) for i in range(90)])

    first = (await http.get("/message?topic=orders&partition=0&offset=0")).text
    assert all(text in html.unescape(first) for text in ("Avro, schema 1", '"tickets"', '{"who":"key"'))
    assert "<script>alert" not in first
    assert "00 00 00 00 01" in (await http.get("/message?topic=orders&partition=0&offset=0&as=hex")).text
    assert (await http.get("/message/value?topic=orders&partition=0&offset=0")).content == order(HOSTILE, 1)
    assert "does not have schema 99" in (await http.get("/message?topic=orders&partition=0&offset=1")).text
    assert "zero byte" in (await http.get("/message?topic=orders&partition=0&offset=2")).text
    queue = html.unescape((await http.get("/queue?topic=orders&group=g&key=k")).text)
    assert all(text in queue for text in ('{"who":"queued"', "00 00 00 00 63 ff", "Not decoded: the registry"))

    address, offsets, pages = url("/topic", name="orders", text='"TICKETS":7'), [], []
    while address:
        pages.append((await http.get(address)).text)
        found = re.findall(r'<tr id="m0-(\d+)"', pages[-1])
        assert len(found) <= 25
        offsets += map(int, found)
        address = link(pages[-1], "cursor=") if 'id="continue"' in pages[-1] else ""
    assert offsets == [4 + i for i in reversed(range(90)) if i % 3]
    assert "1 value could only be searched as bytes" in "".join(pages)
    assert (await http.get(url("/topic/csv", name="orders", text='"tickets":8'))).text.count("\n") >= 31

    await consume(mq, "orders", "g", 94)
    letters = link(await page_with(http, "/dead-letters", "/dead-letters/error?"), "/dead-letters/error?")
    assert "<script>alert" not in await page_with(http, letters, "&#34;who&#34;:&#34;=1+1")
