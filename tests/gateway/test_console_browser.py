"""The console in a real browser."""

import asyncio

import pytest
from browser_support import browser_page
from console_support import HOSTILE, consume, fail_with_traceback, sqs_queues
from gateway_support import embedded_site, gateway_for
from playwright.async_api import Route, expect

import corgi
from corgi.client.trace import search
from corgi.testing.embedded import Broker

pytestmark = [pytest.mark.long, pytest.mark.integration("chromium")]

expect.set_options(timeout=60_000)


async def test_find_a_message_read_its_history_retry_it_and_reset_the_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "STEP_S", 0.0)  # the script must continue the search
    async with browser_page() as page, embedded_site() as site:
        mq = site.mq
        await mq.topics.create("orders", queues=True)
        await mq.publish("orders", '{"dish": "soup"}', key="table-4", headers={"error": b"card 4242 declined"})
        await mq.publish_many("orders", [(f"table-{n}", "bread") for n in range(5, 205)])
        await consume(mq, "orders", "billing", 201)

        await page.goto(site.running.url)
        await page.get_by_role("navigation").get_by_role("link", name="Topics").click()
        await page.get_by_role("link", name="orders", exact=True).click()
        await page.get_by_label("Value contains").fill("soup")
        await page.keyboard.press("Enter")
        await expect(page.get_by_text("There are no older matches.")).to_be_visible()
        await page.get_by_role("link", name="0@0", exact=True).click()
        await expect(page.locator("#group-1")).to_contain_text("card 4242 declined")
        await expect(page.locator("pre")).to_contain_text('"dish": "soup"')

        await page.get_by_role("link", name="Retry…").click()
        await expect(page.get_by_text("to billing only")).to_be_visible()
        await page.get_by_role("button", name="Retry 1").click()
        await expect(page.get_by_text("Retried 1 dead letter.")).to_be_visible()
        assert [one.offset for one in await mq.queues.peek("orders", "table-4", group="billing")] == [0]

        await page.goto(f"{site.running.url}/group?name=billing")
        await page.get_by_role("button", name="Reset…").click()
        await expect(page.get_by_text("About 200 messages of orders")).to_be_visible()
        await page.get_by_role("button", name="Reset offsets").click()
        await expect(page.get_by_text("Reset billing in orders.")).to_be_visible()
        assert (await mq.groups.describe("billing")).lag == 201

        await page.goto(f"{site.running.url}/topic?name=orders&live=1")
        await mq.publish("orders", "pudding", key="table-9")
        await expect(page.locator("#matches tr").first).to_contain_text("pudding")
        await expect(page.locator("#matches tr")).to_have_count(25)


async def test_read_a_traceback_and_retry_from_an_sqs_dead_letter_queue() -> None:
    async with browser_page() as page, embedded_site() as site:
        await sqs_queues(site.mq, "failures", "jobs")
        await site.mq.publish_many("jobs", [HOSTILE] * 3)
        await fail_with_traceback(site.mq, "jobs", "sqs", 3)

        await page.goto(site.running.url)
        await page.get_by_role("link", name="3 dead letters in sqs").click()
        await expect(page.get_by_role("link", name="failures")).to_be_visible()
        await page.get_by_role("link", name="LookupError").click()
        await expect(page.locator("pre.traceback")).to_contain_text("in look_up_customer")
        await page.get_by_role("link", name="Traceback").first.click()
        await expect(page.locator("pre.traceback")).to_contain_text("<script>alert(1)</script>")

        await page.go_back()
        await page.get_by_role("link", name="Retry all 3…").click()
        await page.get_by_role("button", name="Retry 3").click()
        await expect(page.get_by_text("Nothing to do")).to_be_visible()
        assert (await site.mq.queues.stats("jobs", group="sqs")).ready == 3


async def test_cancel_a_search_and_continue_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "STEP_S", 0.0)
    async with browser_page() as page, embedded_site() as site:
        await site.mq.topics.create("orders")
        await site.mq.publish_many("orders", ["soup"] + ["bread"] * 200)
        held: asyncio.Queue[Route] = asyncio.Queue()
        await page.route(lambda address: "cursor=" in address, held.put)
        await page.goto(f"{site.running.url}/topic?name=orders&text=soup")
        await held.get()  # the second step, which gets no response
        await expect(page.get_by_text("Searched 25 of 201 messages")).to_be_visible()
        async with page.expect_event("requestfailed"):
            await page.get_by_role("button", name="Cancel").click()
        await expect(page.get_by_role("link", name="Continue searching")).to_be_visible()
        await expect(page.locator("#offline")).to_be_hidden()
        assert held.empty()

        await page.unroute_all(behavior="ignoreErrors")
        await page.get_by_role("link", name="Continue searching").click()
        await expect(page.locator("#matches")).to_contain_text("soup")


async def test_log_in_be_denied_and_log_out() -> None:
    async with (
        browser_page() as page,
        Broker(groups=1, admin_password="admin-secret") as broker,
        corgi.connect(broker.servers, user="admin", password="admin-secret") as mq,
        gateway_for(broker.servers) as (running, _),
    ):

        async def log_in(user: str, password: str) -> None:
            await page.get_by_label("User").fill(user)
            await page.get_by_label("Password").fill(password)
            await page.keyboard.press("Enter")

        for name in ("orders", "salaries"):
            await mq.topics.create(name)
        await mq.users.add("ann", password="ann-secret", consume=["orders"])
        await page.goto(f"{running.url}/topics")
        await log_in("ann", "wrong")
        await expect(page.get_by_role("alert")).to_contain_text("the password is wrong")
        await log_in("ann", "ann-secret")
        await expect(page.get_by_role("link", name="orders")).to_be_visible()
        assert "salaries" not in await page.content()
        assert await page.evaluate("document.cookie") == ""

        await page.goto(f"{running.url}/topic/publish?name=orders")
        await page.get_by_role("button", name="Publish").click()
        await expect(page.get_by_text("permission-denied")).to_be_visible()
        await page.get_by_role("button", name="Log out").click()
        await expect(page.get_by_text("You are logged out.")).to_be_visible()
        assert list(await mq.tokens.list("ann")) == []

        await page.goto(f"{running.url}/access")
        await log_in("admin", "admin-secret")
        await expect(page.locator("section", has_text="Recent denials")).to_contain_text("ann")
