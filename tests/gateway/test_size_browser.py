"""The sizes in the console's list of topics, in a real browser."""

import os

import pytest
from browser_support import browser_page
from gateway_support import gateway_for
from playwright.async_api import Page, expect

import corgi
from corgi.base.support.formatting import format_bytes
from corgi.client.topics import api as sdk_topics
from corgi.testing.embedded import Broker

pytestmark = [pytest.mark.long, pytest.mark.integration("chromium")]

expect.set_options(timeout=60_000)
PASSWORD = "a long password"
PHONE = {"width": 375, "height": 700}


async def expect_column(page: Page, heading: str, cells: list[str]) -> None:
    headings = await page.locator("#live th").all_text_contents()
    await expect(page.locator(f"#live td:nth-child({headings.index(heading) + 1})")).to_have_text(cells)


async def test_user_sorts_their_topics_by_size_and_sees_them_change(monkeypatch: pytest.MonkeyPatch) -> None:
    async with (
        browser_page() as page,
        Broker(groups=1, admin_password=PASSWORD) as broker,
        corgi.connect(broker.servers, user="admin", password=PASSWORD) as mq,
        gateway_for(broker.servers) as (running, _),
    ):

        async def expect_order(*names: str) -> None:
            sizes = await mq.topics.sizes()
            await expect_column(page, "Topic", list(names))
            await expect_column(page, "On disk", [format_bytes(sizes[name].disk_bytes) for name in names])

        for name, size in (("clicks", 100), ("salaries", 100), ("scans", 50_000)):
            await mq.topics.create(name)
            await mq.publish(name, os.urandom(size))
        await mq.users.add("ann", password=PASSWORD, consume=["clicks", "scans"])
        await page.goto(f"{running.url}/topics")
        await page.get_by_label("User").fill("ann")
        await page.get_by_label("Password").fill(PASSWORD)
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("link", name="On disk")).to_be_visible()
        await expect_order("clicks", "scans")
        await expect_column(page, "In objects", ["0 B", "0 B"])

        await page.get_by_role("link", name="On disk").click()
        await page.wait_for_url("**sort=size*")
        await expect_order("scans", "clicks")
        await mq.publish("clicks", os.urandom(200_000))
        await expect_order("clicks", "scans")

        await page.set_viewport_size(PHONE)
        await expect(page.get_by_role("link", name="On disk")).to_be_in_viewport(ratio=1)
        assert await page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]

        async def unknown(_shell: object, topics: list[corgi.TopicDescription], _timeout_s: float) -> object:
            return {topic.name: corgi.StoredSize(topic.name) for topic in topics}

        monkeypatch.setattr(sdk_topics, "measure", unknown)
        for heading in ("On disk", "In objects"):
            await expect_column(page, heading, ["–", "–"])
