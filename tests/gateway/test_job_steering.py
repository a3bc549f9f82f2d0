"""Listing and steering jobs over HTTP and in the console, and the audit entries of that."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from browser_support import browser_page
from console_support import HOSTILE, page_with
from gateway_support import embedded_site, gateway_for
from playwright.async_api import expect

import corgi
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long
expect.set_options(timeout=60_000)


@asynccontextmanager
async def busy_queue(mq: corgi.Corgi) -> AsyncIterator[list[bytes]]:
    """Give "mail" a job in each state, and yield the values of the jobs that have succeeded."""
    stop, succeeded = asyncio.Event(), []

    async def handle(job: corgi.Delivered[bytes]) -> None:
        if job.offset == 0:
            await stop.wait()
        if job.value == b"flaky" and job.attempt == 1:
            raise ValueError(HOSTILE)
        succeeded.append(job.value)

    await mq.topics.create("mail", queues=True, partitions=1)
    await mq.publish_many("mail", [(HOSTILE, HOSTILE), (HOSTILE, "next"), ("bob", "flaky")])
    await mq.publish("mail", "reminder", key="eve", delay="1h")
    run = asyncio.create_task(
        mq.run(handle, "mail", group="g", concurrency=4, backoff="1h", stop=stop, session_timeout=PATIENCE_S)
    )

    async def is_busy() -> bool:
        return all([(await mq.jobs.list("mail", group="g", state=state)).items for state in ("running", "retrying")])

    try:
        await eventually(is_busy)
        yield succeeded
    finally:
        stop.set()
        await run


async def test_jobs_are_listed_and_steered_over_http() -> None:
    async with embedded_site() as site, busy_queue(site.mq) as succeeded:

        async def only(state: str) -> dict:
            [job] = (await site.http.get("/v1/topics/mail/jobs", params={"group": "g", "state": state})).json()["items"]
            return job

        running, retrying, delayed = [await only(state) for state in ("running", "retrying", "delayed")]
        assert (running["id"], running["message"]["key"]) == ("mail/0@0", HOSTILE)
        assert running["running_ms"] >= 0
        assert (retrying["attempts"], delayed["message"]["value"]) == (1, "reminder")
        assert retrying["error"] == f"ValueError: {HOSTILE}"
        assert "in handle" in retrying["traceback"]
        page = (await site.http.get("/queues/jobs?topic=mail&group=g&state=retrying&traceback=mail/0@2")).text
        assert "in handle" in page
        assert HOSTILE not in page
        answers = [await site.http.post("/v1/jobs/cancel?group=g&job=mail/0@0") for _ in range(2)]
        assert answers[0].json() == {"started": True, "running": True}
        assert (answers[1].status_code, answers[1].json()["code"]) == (409, "job-over")
        assert (await site.http.post("/v1/jobs/run-now", params={"group": "g", "job": delayed["id"]})).is_success
        assert (await site.http.post("/v1/topics/mail/jobs/run-now?group=g")).json() == {"count": 1}
        await eventually(lambda: sorted(succeeded) == [b"flaky", b"next", b"reminder"])
        assert (await site.http.get("/v1/topics/mail/jobs?group=g&state=asleep")).status_code == 400


async def test_tasks_are_found_by_id_and_name() -> None:
    async with embedded_site() as site:
        await site.mq.topics.create("tasks", queues=True, keyless=True)
        await site.mq.groups.create("g", "tasks")
        for task_id, name in ((b"id-1", b"mail"), (b"id-2", b"report")):
            await site.mq.publish("tasks", b"body", headers={"id": task_id, "task": name}, delay="1h")
        for query in ("task_id=id-2", "state=delayed&task_name=report"):
            [job] = (await site.http.get(f"/v1/topics/tasks/jobs?group=g&{query}")).json()["items"]
            assert (job["task_id"], job["task_name"], job["state"]) == ("id-2", "report", "delayed")
        for query in ("task=id-2", "state=delayed&task=report"):
            page = (await site.http.get(f"/queues/jobs?topic=tasks&group=g&{query}")).text
            assert job["id"] in page
            assert "id-1" not in page
        assert (await site.http.get("/v1/topics/tasks/jobs?group=g&task_id=x&state=dead")).status_code == 400
        assert (await site.http.post("/v1/jobs/run-now?group=g&topic=tasks&job=report")).is_success
        assert (await site.http.post("/v1/jobs/cancel?group=g&topic=tasks&job=id-1")).is_success
        stats = await site.mq.queues.stats("tasks", group="g")
        assert (stats.ready, stats.delayed) == (1, 0)


async def test_an_unknown_group_is_refused() -> None:
    async with embedded_site() as site:
        await site.mq.topics.create("mail", queues=True, partitions=1)
        await site.mq.publish("mail", "job", key="ada")
        for path in ("topics/mail/queues/pause?group=é", "jobs/cancel?group=x&job=mail/0@0"):
            refusal = await site.http.post(f"/v1/{path}")
            assert (refusal.status_code, "corgi group create" in refusal.text) == (404, True)
        address = "/queues/jobs/cancel?topic=mail&group=y&state=ready&job=mail/0@0"
        [csrf] = set(re.findall(r'name="csrf" value="(.*?)"', (await site.http.get(address)).text))
        page = await site.http.post(address, data={"csrf": csrf}, follow_redirects=True)
        assert "no consumer group" in page.text


async def test_a_purge_can_keep_the_delayed_jobs_of_other_groups() -> None:
    async with embedded_site() as site:
        await site.mq.topics.create("mail", queues=True, cleanup="settled", cleanup_groups=["g", "audit"])
        await site.mq.publish("mail", "now", key="ada")
        await site.mq.publish("mail", "later", key="ada", delay="1h")
        assert (await site.http.post("/v1/topics/mail/queues/purge?group=g")).status_code == 400
        assert (await site.http.post("/v1/topics/mail/queues/purge?group=g&delayed=false")).json() == {"purged": 1}


async def test_a_viewer_lists_jobs_and_cannot_change_them() -> None:
    async with (
        Broker(groups=1, admin_password="admin-secret") as broker,
        corgi.connect(broker.servers, user="admin", password="admin-secret") as mq,
        busy_queue(mq),
    ):
        user = await mq.users.add("support", consume="mail", publish="mail", view_jobs="g")
        assert "view-jobs g" in user.roles
        async with corgi.connect(broker.servers, token=(await mq.tokens.create("support")).secret) as viewer:
            [job] = (await viewer.jobs.list("mail", group="g", state="retrying")).items
            assert "in handle" in job.traceback
            for action, subject in ((viewer.jobs.cancel, job.id), (viewer.jobs.run_all_now, "mail")):
                with pytest.raises(corgi.CorgiError, match="read on the consumer group"):
                    await action(subject, group="g")
        assert (await mq.queues.stats("mail", group="g")).delayed == 1


async def test_a_viewer_sees_the_counts_and_the_pause() -> None:
    async with (
        Broker(groups=1, admin_password="admin-secret") as broker,
        corgi.connect(broker.servers, user="admin", password="admin-secret") as mq,
        gateway_for(broker.servers) as (_, http),
        busy_queue(mq),
    ):
        await mq.queues.pause("mail", group="g")
        await mq.users.add("support", consume="mail", view_jobs="g")
        token = (await mq.tokens.create("support")).secret
        http.headers["authorization"] = f"Bearer {token}"
        assert "Retrying" in await page_with(http, "/queues?topic=mail&group=g", "g is paused")
        await mq.users.grant("support", consume="mail.dead.g", view_jobs="g.replay")
        await mq.topics.create("mail.dead.g", colocate_with="mail")
        async with corgi.connect(broker.servers, token=token) as viewer:
            assert (await viewer.queues.stats("mail", group="g")).retrying == 1


async def test_steering_is_audited() -> None:
    async with (
        Broker(groups=1, admin_password="admin-secret") as broker,
        corgi.connect(broker.servers, user="admin", password="admin-secret") as mq,
        busy_queue(mq),
    ):
        timers = [await mq.publish("mail", "later", key="eve", delay="1h") for _ in range(3)]
        await timers[0].cancel()
        await mq.jobs.cancel(timers[1].id, group="g")
        await mq.jobs.run_now(timers[2].id, group="g")
        await mq.jobs.cancel("mail/0@0", group="g")
        await mq.jobs.run_now("mail/0@2", group="g")
        await mq.jobs.run_all_now("mail", group="g")

        async def entries() -> list[tuple[str, str, str]]:
            found = [(one.action, one.subject, one.detail) for one in await mq.users.audit() if one.user == "admin"]
            return found if any(action == "run-jobs-now" for action, _, _ in found) else []

        assert sorted(one for one in await eventually(entries) if one[0] != "create-topic") == [
            ("cancel-job", "g", "topic=mail, partition=0, offset=0"),
            *sorted([("cancel-timer", "mail", f"partition=0, timer={one.id.split('/')[2]}") for one in timers[:2]]),
            ("fire-timer", "mail", f"partition=0, timer={timers[2].id.split('/')[2]}"),
            ("fire-timers", "mail", "partition=0"),
            ("run-job-now", "g", "topic=mail, partition=0, offset=2"),
            ("run-jobs-now", "g", "topic=mail, partition=0, from_offset=0"),
        ]


@pytest.mark.integration("chromium")
async def test_cancel_a_running_job_and_run_others_now_in_a_browser() -> None:
    async with browser_page() as page, embedded_site() as site, busy_queue(site.mq) as succeeded:
        tabs, rows = page.get_by_role("navigation", name="State"), page.locator("#live tbody tr")
        await page.goto(f"{site.running.url}/queues?topic=mail&group=g")
        await page.get_by_role("link", name="Jobs").click()
        await expect(rows).to_contain_text("<script>alert(1)</script>")
        await page.get_by_role("link", name="Cancel…").click()
        await page.get_by_role("button", name="Cancel job").click()
        await expect(page.get_by_text("Cancelled the job. It was running.")).to_be_visible()
        await expect(page.get_by_text("No jobs are running.")).to_be_visible()

        await tabs.get_by_role("link", name="Retrying").click()
        await page.get_by_role("link", name="Run now…").click()
        await page.get_by_role("button", name="Run now").click()
        await expect(page.get_by_text("The job is due now.")).to_be_visible()

        await tabs.get_by_role("link", name="Delayed").click()
        await expect(rows).to_contain_text("reminder")
        await page.get_by_role("link", name="Run all now…").click()
        await expect(page.get_by_text("for all consumer groups")).to_be_visible()
        await page.get_by_role("button", name="Run now").click()
        await expect(page.get_by_text("Ended the wait of 1 job.")).to_be_visible()
        await eventually(lambda: sorted(succeeded) == [b"flaky", b"next", b"reminder"])

        await page.goto(f"{site.running.url}/message?topic=mail&partition=0&offset=0")
        await expect(page.locator("#group-1")).to_contain_text("Cancelled")
