"""The inbox example in a real browser."""

import asyncio
import contextlib
import threading

import pytest
from browser_support import browser_page
from examples.web_inbox.backend import GROUP, TOPIC, Backend
from gateway_support import gateway_for
from playwright.async_api import expect

import corgi

pytestmark = [pytest.mark.long, pytest.mark.integration("chromium")]

HOSTILE = "<img src=x onerror=undefined.x>\n\ndata: forged"


async def test_a_user_gets_live_messages_and_the_backlog_after_being_offline() -> None:
    async with corgi.embedded() as mq, contextlib.AsyncExitStack() as stack:
        client = await asyncio.to_thread(corgi.connect_sync, mq.servers)
        stack.push_async_callback(asyncio.to_thread, client.close)
        backend = stack.enter_context(await asyncio.to_thread(Backend, client, "", 0))
        threading.Thread(target=backend.serve_forever).start()
        stack.push_async_callback(asyncio.to_thread, backend.shutdown)
        origin = f"http://127.0.0.1:{backend.server_port}"
        running, _ = await stack.enter_async_context(gateway_for(mq.servers, allowed_origins=(origin,)))
        backend.gateway = running.url
        page = await stack.enter_async_context(browser_page())

        async def open_inbox() -> None:
            await page.goto(origin)
            await page.get_by_label("Your name").fill("anna")
            await page.get_by_role("button", name="Open inbox").click()
            await expect(page.get_by_role("status")).to_have_text("Connected as anna", timeout=30_000)

        await open_inbox()
        await page.get_by_label("To", exact=True).fill("anna")
        await page.get_by_label("Message").fill("live")
        async with page.expect_response(lambda one: one.url.endswith("/settle") and one.request.method == "POST"):
            await page.get_by_role("button", name="Send").click()
        await expect(page.get_by_role("listitem")).to_have_text(["live"], timeout=30_000)
        assert (await mq.queues.describe(TOPIC, "anna", group=GROUP)).length == 0

        await page.goto("about:blank")
        await mq.publish_many(TOPIC, [("anna", "first"), ("ben", "not hers"), ("anna", HOSTILE)])
        await open_inbox()
        await expect(page.get_by_role("listitem")).to_have_text(["first", HOSTILE], timeout=30_000)
