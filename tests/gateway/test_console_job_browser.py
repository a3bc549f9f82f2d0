"""The search for jobs, a job's page and its actions, and the limits of a key, in a real browser."""

import contextlib

import pytest
from booking_support import CUSTOMER, TASK_ID, bookings
from browser_support import browser_page
from gateway_support import gateway_for
from playwright.async_api import expect

import corgi
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S

pytestmark = [pytest.mark.long, pytest.mark.integration("chromium")]

expect.set_options(timeout=60_000)
PHONE = {"width": 375, "height": 740}


@contextlib.asynccontextmanager
async def console_for(user, **options):
    login = {"user": "admin", "password": "admin-secret", "request_timeout": PATIENCE_S}
    async with (
        browser_page(**options) as page,
        Broker(groups=1, admin_password="admin-secret") as broker,
        corgi.connect(broker.servers, **login) as mq,
        gateway_for(broker.servers) as (running, _),
        bookings(mq) as jobs,
    ):
        await mq.users.add("ann", password="ann-secret", consume=["travel.*"], view_jobs=["workers"])
        await page.goto(f"{running.url}/search")
        await page.get_by_label("User").fill(user)
        await page.get_by_label("Password").fill(f"{user}-secret")
        await page.keyboard.press("Enter")
        yield page, mq, jobs


async def shows(page, *texts):
    """Wait for these texts. No markup may have become an element, and nothing may be wider than the window."""
    for text in texts:
        await expect(page.locator("main")).to_contain_text(text)
    await expect(page.locator("main img")).to_have_count(0)
    assert await page.evaluate("() => document.documentElement.scrollWidth <= innerWidth")


async def search(page, text, *texts):
    await page.get_by_label("Find a job").fill(text)
    await page.keyboard.press("Enter")
    await shows(page, *texts)


async def act(page, action, button, *effects):
    await page.locator("main").get_by_text(action, exact=True).first.click()
    await shows(page, *effects)
    await page.get_by_role("button", name=button).click()


async def limit_key(page):
    await page.locator(".crumbs").get_by_role("link", name="travel.").click()
    await page.get_by_role("link", name="Limits and schedules").click()
    await page.get_by_label("Key", exact=True).fill(CUSTOMER)
    await page.get_by_label("Own value").fill("1")
    await act(page, "Set…", "Change limit", CUSTOMER, "key_concurrency changes from 10 to 1")


async def test_operator_finds_jobs_and_acts_on_them():
    async with console_for("admin") as (page, mq, jobs):
        await search(page, CUSTOMER, f"OSError: no answer for {CUSTOMER}")
        await expect(page.locator("tbody tr")).to_have_count(len(jobs))
        await search(page, TASK_ID, "mail.send", "Delayed")

        await search(page, "booking-7", "Waiting")
        await page.get_by_role("link", name="travel.book").click()
        await shows(page, "Timeline of", "approval")
        await expect(page.locator("line.run")).to_have_count(5)
        await page.get_by_label("Value, as JSON").fill("true")
        await act(page, "Send…", "Send value", "receives true under the name approval")
        await shows(page, "Sent approval.")
        assert await jobs["approval"].result() == b"true"

        await search(page, jobs["sleeping"].id, "clearing", "due in")
        await expect(page.get_by_text("Run now")).to_have_count(0)
        await search(page, jobs["retrying"].id, "Last error", "Next attempt", "after 1 failure", "Traceback")
        await act(page, "Run now…", "Run now", "Attempts are kept")
        assert await jobs["retrying"].result() == b"paid"
        await search(page, jobs["delayed"].id, "Due")
        await act(page, "Run now…", "Run now", "published at once")
        assert await jobs["delayed"].result() == b"paid"

        for name, action, verb in (("parent", "Cancel", "also cancels"), ("dead", "Retry", "repeats")):
            child = (await jobs[name].status()).steps[1].children[1].id.partition("~")[0]
            await search(page, jobs[name].id, child)
            await act(page, f"{action}…", f"{action} job", f"{verb} 1 child job: {child} (payment).")
            await shows(page, "Cancelled" if name == "parent" else "approval")

        await limit_key(page)
        await shows(page, f"{CUSTOMER}key_concurrency 1")
        await page.locator("a[href*='limits/key']").click()
        await page.get_by_role("button", name="Change limit").click()
        await shows(page, "Changed key_concurrency of the key.")
        assert (await mq.queues.controls("travel.book", group="workers")).key_limits == ()


async def test_viewer_on_a_phone_finds_jobs_and_changes_nothing():
    async with console_for("ann", viewport=PHONE) as (page, mq, jobs):
        await search(page, TASK_ID, "Not found")
        await search(page, CUSTOMER, "Retrying", "Dead", "Delayed")
        await search(page, jobs["approval"].id, "Timeline")
        await page.get_by_label("Value, as JSON").fill("true")
        await act(page, "Send…", "Send value")
        await shows(page, "permission-denied")
        for name, action, button in [
            ("parent", "Cancel…", "Cancel job"),
            ("dead", "Retry…", "Retry job"),
            ("retrying", "Run now…", "Run now"),
            ("delayed", "Run now…", "Run now"),
        ]:
            before = await jobs[name].status()
            await search(page, jobs[name].id, before.state.capitalize())
            await act(page, action, button)
            await shows(page, "permission-denied")
            assert await jobs[name].status() == before
        await search(page, jobs["dead"].id, "Dead")
        await limit_key(page)
        await shows(page, "permission-denied")
        assert (await mq.queues.controls("travel.book", group="workers")).key_limits == ()
