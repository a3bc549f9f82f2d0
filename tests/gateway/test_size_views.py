"""The stored sizes of topics over HTTP and in the console."""

import os

import pytest
from console_support import page_with
from gateway_support import embedded_site

from corgi.base.support.formatting import format_bytes

pytestmark = pytest.mark.long


async def test_routes_and_console_show_the_sdks_sizes() -> None:
    async with embedded_site() as site:
        for name, size in (("alpha", 100), ("omega", 50_000)):
            await site.mq.topics.create(name)
            await site.mq.publish(name, os.urandom(size))
        disk_bytes = (await site.mq.topics.sizes())["omega"].disk_bytes
        omega = {"topic": "omega", "disk_bytes": disk_bytes, "object_bytes": 0}
        assert (await site.http.get("/v1/topics/omega/size")).json() == omega
        assert (await site.http.get("/v1/topics/absent/size")).status_code == 404
        first = (await site.http.get("/v1/topic-sizes?limit=1")).json()
        assert [one["topic"] for one in first["items"]] == ["alpha"]
        assert (await site.http.get("/v1/topic-sizes", params={"after": first["next"]})).json()["items"] == [omega]
        assert (await site.http.get("/v1/topic-sizes?after=omega")).json()["items"] == []
        text = await page_with(site.http, "/topics?sort=size", format_bytes(disk_bytes))
        assert text.index("name=omega") < text.index("name=alpha")
