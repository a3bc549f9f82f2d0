"""The pages of finished jobs, workers, limits and apps in a real browser. Every text that a user chooses has markup."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest
from browser_support import browser_page
from console_support import HOSTILE
from gateway_support import gateway_for
from playwright.async_api import Page, expect

import corgi
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.integration("chromium")]

expect.set_options(timeout=60_000)
MARKUP = "\"'><img src=x>{{7*7}}&a=b#"
TOPIC = "shop.bill"
GROUP = {"group": "workers"}


class Shop(NamedTuple):
    """A browser on the app's page, and an administrator's client."""

    page: Page
    mq: corgi.Corgi


async def bill(message: corgi.Delivered[bytes]) -> bytes:
    if message.value == b"bad":
        raise LookupError(HOSTILE)
    if message.value == b"hang":
        await asyncio.Event().wait()
    return f"billed {HOSTILE}".encode()


async def fill(mq: corgi.Corgi) -> None:
    for topic in (TOPIC, "shop.mail", "other.mail"):
        await mq.topics.create(topic, kind="tasks", partitions=1)
    await mq.users.add("ann", password="ann-secret", consume=["shop.*"], view_jobs=["workers"])
    await mq.queues.configure(TOPIC, rate="500/s", **GROUP)
    await mq.queues.pause(TOPIC, key=MARKUP + "paused", **GROUP)
    await mq.schedules.put(MARKUP, TOPIC, HOSTILE, cron="0 0 29 2 *")
    await mq.submit(TOPIC, HOSTILE, key=MARKUP)
    await mq.submit(TOPIC, "bad", key=MARKUP)
    await mq.submit(TOPIC, "hang", key=MARKUP)
    await mq.submit(TOPIC, "held", key=MARKUP + "paused")


@contextlib.asynccontextmanager
async def shop_for(user: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    login = {"user": "admin", "password": "admin-secret", "request_timeout": PATIENCE_S}
    async with (
        browser_page() as page,
        Broker(groups=1, admin_password="admin-secret") as broker,
        corgi.connect(broker.servers, **login) as mq,
        gateway_for(broker.servers) as (running, _),
        contextlib.AsyncExitStack() as stack,
    ):
        await fill(mq)
        with monkeypatch.context() as patch:
            patch.setattr(socket, "gethostname", lambda: f"host{MARKUP}")
            patch.setattr(corgi, "__version__", "9<img src=x>")
            worker = await stack.enter_async_context(corgi.connect(broker.servers, name=f"name{MARKUP}", **login))
        stop = asyncio.Event()
        run = asyncio.create_task(worker.run(bill, TOPIC, results=True, attempts=1, stop=stop, **GROUP))

        async def running_jobs() -> list[corgi.Job]:
            jobs = (await mq.jobs.list(TOPIC, state="running", **GROUP)).items
            return [job for job in jobs if job.message.value == b"hang"]

        [hanging] = await eventually(running_jobs)
        try:
            await page.goto(f"{running.url}/queues")
            await page.get_by_label("User").fill(user)
            await page.get_by_label("Password").fill(f"{user}-secret")
            await page.keyboard.press("Enter")
            await page.get_by_role("link", name="shop", exact=True).click()
            yield Shop(page, mq)
        finally:
            await mq.jobs.cancel(hanging.id, **GROUP)
            stop.set()
            await run


async def shows(page: Page, *texts: str) -> None:
    """Wait for these texts, and check that no markup has become an element."""
    for text in texts:
        await expect(page.locator("main")).to_contain_text(text)
    await expect(page.locator("main img, main script")).to_have_count(0)


async def open_tab(page: Page, name: str) -> None:
    await page.locator("nav.tabs").get_by_role("link", name=name, exact=True).click()


async def change_rate(page: Page, value: str) -> None:
    await page.get_by_label("New rate").fill(value)
    await page.keyboard.press("Enter")
    await shows(page, f"rate changes from 500/s to {value}", "corgi app apply restores")
    await page.get_by_role("button", name="Change limit").click()


async def change_schedule(page: Page, cron: str) -> None:
    await page.get_by_label("Cron expression").fill(cron)
    await page.keyboard.press("Enter")
    await shows(page, f"Change the schedule {MARKUP}?", f"to {cron} (UTC)")
    await page.get_by_role("button", name="Change schedule").click()


async def test_viewer_sees_every_page_and_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async with shop_for("ann", monkeypatch) as (page, mq):
        await shows(page, "1 paused key", "rate 500/s", "0 0 29 2 *")
        await expect(page.locator("tbody tr td:first-child a")).to_have_text(["bill", "mail"])
        await expect(page.locator("tbody tr td:nth-child(9)")).to_have_text(["1", "None"])

        await page.get_by_role("link", name="bill", exact=True).click()
        await shows(page, f"{MARKUP}paused Paused")
        await open_tab(page, "Jobs")
        await open_tab(page, "Ready")
        await shows(page, "held", "Paused")
        await open_tab(page, "Workers")
        await shows(page, f"name{MARKUP}", f"host{MARKUP}", "9<img src=x>", "0@2")

        await open_tab(page, "Finished")
        await shows(page, "billed =1+1\"'><script>", "LookupError: =1+1\"'><script>", MARKUP)
        await open_tab(page, "Dead")
        await expect(page.locator("tbody tr")).to_have_count(1)
        await open_tab(page, "Succeeded")
        await page.get_by_role("link", name="billed").click()
        await shows(page, "Job of shop.bill", "billed =1+1")
        await page.go_back()

        await open_tab(page, "Limits and schedules")
        await shows(page, "500/s", f"{MARKUP}paused")
        limits = page.url
        await change_rate(page, "1/s")
        await shows(page, "permission-denied")
        await page.goto(limits)
        await change_schedule(page, "1 0 29 2 *")
        await shows(page, "permission-denied")
        assert (await mq.queues.controls(TOPIC, **GROUP)).rate == "500/s"
        assert (await mq.schedules.get(MARKUP, TOPIC)).cron == "0 0 29 2 *"


async def test_operator_changes_limits_and_schedules(monkeypatch: pytest.MonkeyPatch) -> None:
    async with shop_for("admin", monkeypatch) as (page, mq):
        await expect(page.locator("tbody tr td:nth-child(7)")).to_have_text(["1", "0"])  # dead letters
        await page.get_by_role("link", name="Change").first.click()
        await change_rate(page, "7/m")
        await shows(page, "Changed rate.", "7/m")
        await page.get_by_role("link", name="Remove…").click()
        await page.get_by_role("button", name="Change limit").click()
        await shows(page, "Changed rate.")
        assert (await mq.queues.controls(TOPIC, **GROUP)).rate is None

        await change_schedule(page, "1 0 29 2 *")
        await shows(page, f"Changed the schedule {MARKUP}.")
        assert (await mq.schedules.get(MARKUP, TOPIC)).cron == "1 0 29 2 *"
        await page.get_by_role("link", name="Delete…").click()
        await page.get_by_role("button", name="Delete schedule").click()
        await shows(page, "No schedules.", "Limits and schedules")
