"""An app with waiting, failing and unattended functions in a real browser, on a phone."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest
from browser_support import browser_page
from gateway_support import gateway_for
from playwright.async_api import Page, expect

import corgi
from corgi.gateway.console import findings, lag
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.integration("chromium")]

expect.set_options(timeout=60_000)
PHONE = {"width": 375, "height": 700}
JOBS = 7
OVERFLOW = "Math.max(...[...document.querySelectorAll('html, .card')].map(one => one.scrollWidth - one.clientWidth))"
BILL, MAIL, REPORT = (f"topic=shop.{name}&group=workers" for name in ("bill", "send_confirmation_mail", "report"))
PAGES = (
    "/", "/topics", "/topic?name=shop.bill", "/topic/settings?name=shop.bill", "/topic/publish?name=shop.bill",
    "/groups", "/group?name=workers", "/queues", "/queues/app?name=shop", f"/queues?{REPORT}",
    f"/queues/jobs?{MAIL}&state=retrying", f"/queues/finished?{BILL}", f"/queues/workers?{BILL}",
    f"/queues/limits?{BILL}", "/dead-letters", "/scheduled", "/cluster", "/node?id=1", "/access",
)  # fmt: skip


class Shop(NamedTuple):
    page: Page
    url: str
    mq: corgi.Corgi


async def fill(mq: corgi.Corgi, stack: contextlib.AsyncExitStack, connection: corgi.Connecting) -> None:
    app, stop = corgi.App("shop", connection=connection), asyncio.Event()

    @app.job()
    async def book(_: int, job: corgi.Context) -> int:
        return await job.wait_for("paid", int, timeout="7d")

    @app.job(attempts=1)
    async def bill(customer: int) -> None:
        if customer % 3 == 0:
            raise LookupError(f"no customer {customer}")

    @app.job(backoff="1h")
    async def send_confirmation_mail(_: int) -> None:
        raise ConnectionError("the server refused <img src=x>")

    @app.job()
    async def report(_: int) -> None: ...

    async def has_settled() -> bool:
        counts = [await mq.queues.stats(one.topic, group="workers") for one in (book, bill, send_confirmation_mail)]
        return (counts[0].waiting, counts[1].unsettled, counts[2].retrying) == (JOBS, 0, 1)

    run = asyncio.create_task(app.run(mq, only=["book", "bill", "send_confirmation_mail"], stop=stop))
    stack.push_async_callback(asyncio.wait, [run])
    stack.callback(stop.set)
    stack.push_async_callback((await app.client()).close)
    for number in range(JOBS):
        await asyncio.gather(book.submit(number), bill.submit(number), report.submit(number))
    await send_confirmation_mail.submit(0)
    await eventually(has_settled)


@contextlib.asynccontextmanager
async def shop_for(user: str) -> AsyncIterator[Shop]:
    login = {"user": "admin", "password": "admin-secret", "request_timeout": PATIENCE_S}
    async with (
        browser_page(viewport=PHONE) as page,
        Broker(groups=1, admin_password="admin-secret") as broker,
        corgi.connect(broker.servers, **login) as mq,
        gateway_for(broker.servers) as (running, _),
        contextlib.AsyncExitStack() as stack,
    ):
        await mq.users.add("ann", password="ann-secret", consume=["shop.*"], view_jobs=["workers"])
        await fill(mq, stack, corgi.connect(broker.servers, **login))
        await page.goto(running.url)
        await page.get_by_label("User").fill(user)
        await page.get_by_label("Password").fill(f"{user}-secret")
        await page.keyboard.press("Enter")
        await shows(page, "Overview")
        yield Shop(page, running.url, mq)


async def shows(page: Page, *texts: str) -> None:
    for text in texts:
        await expect(page.locator("main")).to_contain_text(text)
    await expect(page.locator("main img, main script")).to_have_count(0)


async def counts_of(page: Page, function: str, *expected: int) -> None:
    """Check a function's row: its jobs by state, those that have succeeded, and its workers."""
    row = page.locator("tbody tr").filter(has=page.get_by_role("link", name=function, exact=True))
    await expect(row.locator("td.num:visible")).to_have_text([str(one) for one in expected])


async def test_operator_sees_what_is_wrong_with_each_function(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(findings, "LAG_S_MIN", 0.0)
    monkeypatch.setattr(lag, "CURRENT_S", 0.0)
    async with shop_for("admin") as (page, url, mq):
        await shows(page, "The function shop.send_confirmation_mail is", "3 dead letters in shop.bill")
        await shows(page, "The function shop.report has 7 jobs and no worker", "corgi worker MODULE:APP")
        await expect(page.locator(".findings")).not_to_contain_text("shop.book")

        await page.get_by_role("link", name="App shop").click()
        await shows(page, "bill: 3 dead jobs", "LookupError: no customer …", "No worker runs report.")
        await shows(page, "send_confirmation_mail: 1 retrying job", "ConnectionError: the server refused")
        await counts_of(page, "bill", 0, 0, 0, 0, 0, 3, 4, 1)
        await counts_of(page, "book", 0, 0, 0, JOBS, 0, 0, 0, 1)

        await page.get_by_role("link", name="report", exact=True).click()
        keyless = page.locator("section").filter(has_text="Jobs without a key")
        await expect(keyless.locator("tbody tr")).to_have_count(JOBS)
        await keyless.get_by_role("link", name=f"0@{JOBS - 1}").click()
        await shows(page, "No worker", "corgi worker MODULE:APP")
        await expect(page.get_by_role("link", name="Next")).to_have_count(0)
        await page.get_by_role("link", name="Previous").click()
        await expect(page.get_by_role("link", name="Next")).to_have_count(1)

        await page.goto(f"{url}/queues")
        await expect(page.locator("tbody tr")).to_have_count(4)
        await page.get_by_role("link", name="inner topics").click()
        await shows(page, "shop.bill.batches")

        await page.goto(f"{url}/group?name=workers")
        await page.get_by_label("Or to a time").fill("2020-01-02T03:04:05Z")
        await page.keyboard.press("Enter")
        await shows(page, "at the first message from 2020-01-02T03:04:05.000Z on")

        for typed, text in (("7d", "from the default (no limit) to 7d"), ("7", "the value in force is 7d")):
            await page.goto(f"{url}/topic/settings?name=shop.bill")
            await page.get_by_label("Setting").select_option("retention_ms")
            await page.get_by_label("New value").fill(typed)
            await page.keyboard.press("Enter")
            await shows(page, text)
            if typed == "7d":
                await page.get_by_role("button", name="Change setting").click()
                await shows(page, "It is now 7d.")
        assert (await mq.topics.describe("shop.bill")).config["retention_ms"] == str(7 * 86_400_000)

        for address in PAGES:
            await page.goto(url + address)
            await expect(page.locator("[data-loading]")).to_have_count(0)
            assert await page.evaluate(OVERFLOW) == 0, address


async def test_viewer_sees_the_totals_and_changes_nothing() -> None:
    async with shop_for("ann") as (page, url, mq):
        await page.get_by_role("link", name="App shop").click()
        await shows(page, "send_confirmation_mail: 1 retrying job", "ConnectionError: the server refused")
        await counts_of(page, "book", 0, 0, 0, JOBS, 0, 0, 0, 1)
        await page.get_by_role("link", name=str(JOBS)).first.click()
        await expect(page.locator("nav.tabs.small [aria-current]")).to_have_text("Waiting")
        await expect(page.locator("tbody tr")).to_have_count(JOBS)

        await page.goto(f"{url}/topic/alter?name=shop.bill&setting=retention_ms&value=7d")
        await page.get_by_role("button", name="Change setting").click()
        await shows(page, "permission-denied")
        await expect(page.locator("main")).not_to_contain_text("The outcome is unknown")
        assert "retention_ms" not in (await mq.topics.describe("shop.bill")).config
