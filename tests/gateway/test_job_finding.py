"""Finding jobs and limiting a key, in the commands, the HTTP API and the console's pages."""

import asyncio
import contextlib
import json

import pytest
from booking_support import CUSTOMER, TASK_ID, bookings
from console_support import link, page_with, submit
from gateway_support import embedded_site, problem

import corgi
from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from corgi.gateway.console.formats import url
from waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
async def travel():
    async with embedded_site() as site, bookings(site.mq) as jobs:
        yield site, jobs


async def test_commands_and_http_list_by_key_and_refuse_false_successes(travel, capsys):
    site, jobs = travel

    async def command(*words):
        status = await asyncio.to_thread(main, [*words, "--cluster", site.mq.servers])
        return status, "".join(capsys.readouterr())

    states = [(jobs[name].id, state) for name, state in (("delayed",) * 2, ("sleeping", "waiting"), ("retrying",) * 2)]
    listing = ("job", "list", "travel.pay", "--group", "workers", "--key", CUSTOMER)
    printed = json.loads((await command(*listing, "-o", "json"))[1])["jobs"]
    answered = await site.http.get("/v1/topics/travel.pay/jobs", params={"group": "workers", "key": CUSTOMER})
    for listed in (printed, answered.json()["items"]):
        assert [(job["job_id"], job["state"]) for job in listed] == states
    assert "waiting" in (await command(*listing))[1]
    assert "are succeeded" in (await command(*listing, "--state", "succeeded"))[1]
    assert "ended" in (await command(*listing[:-2], "--state", "succeeded"))[1]

    def blocking():
        app = corgi.App("travel", connection=corgi.connect(site.mq.servers))

        @app.job()
        def pay(kind: str) -> None: ...

        with contextlib.closing(app._link()):
            return [(job.id, job.state) for job in pay.sync.jobs(key=CUSTOMER).items]

    assert await asyncio.to_thread(blocking) == states

    for wrong in (jobs["dead"].id.replace("@", "@9"), jobs["dead"].id.replace("book", "bok")):
        for verb, *options in (["status"], ["cancel"], ["run-now", "-g", "workers"], ["send", "x", "--value", "1"]):
            status, text = await command("job", verb, wrong, *options)
            assert (status != Exit.OK, "[unknown-" in text) == (True, True), text
        assert problem(await site.http.get("/v1/job", params={"id": wrong})) == (404, "unknown-job")
        page = await site.http.get("/job", params={"id": wrong})
        assert (page.status_code, "Not found" in page.text) == (404, True)
    for name in ("sleeping", "approval"):
        assert "job-waiting" in (await command("job", "run-now", jobs[name].id, "--group", "workers"))[1]
        response = await site.http.post("/v1/jobs/run-now", params={"job": jobs[name].id, "group": "workers"})
        assert problem(response) == (409, "job-waiting")

    _, table = await command("queue", "configure", "travel.pay", "ada", "--group", "workers", "--key-rate", "9/s")
    assert "key_rate of ada" in table
    address = "/v1/topics/travel.pay/queues/controls?group=workers&key=ada"
    [own] = (await site.http.patch(address, json={"key_concurrency": 1})).json()["key_limits"]
    assert (own["key"], own["key_concurrency"], own["key_rate"]) == ("ada", 1, "9/s")


async def test_console_follows_a_task_and_runs_scheduled_jobs(travel):
    site, _ = travel
    found = await page_with(site.http, url("/search", q=TASK_ID), "mail.send")
    page = (await site.http.get(address := link(found, "/job?"))).text
    assert "Delayed" in page
    await site.mq.queues.pause("celery", group="workers")
    page = (await submit(site.http, link(page, "run-now"))).text
    assert ("Ready" in page, "its consumer group is paused" in page) == (True, True)
    page = (await site.http.get(address)).text  # the timer's ID still leads to it
    assert "Cancelled" in (await submit(site.http, link(page, "cancel"))).text
    assert "Cancelled" in (await site.http.get(url("/search", q=TASK_ID))).text

    for wrong in ("celery/0@99", "celery/7@0", "celery/0/00", "nothing", ""):
        assert (await site.http.get(url("/job", id=wrong))).status_code == 404, wrong
    for address in (url("/search", q="nobody"), url("/job", id="travel.book~name=nobody")):
        assert "Not found" in (await site.http.get(address)).text
    by_name = (await site.http.get(url("/job", id="travel.book~name=booking-7"))).text
    assert "name" not in link(by_name, "cancel")
    for after in ("x", "0-1", "1", "2-0", "1-0-0"):
        response = await site.http.get(url("/search", q="k", topic="celery", group="workers", after=after))
        assert response.status_code == 400, after

    await site.mq.schedules.put("yearly", "travel.pay", "succeeded", key="yearly", cron="0 0 29 2 *")
    await site.mq.submit("travel.pay", "succeeded", key="yearly", delay="1h")
    scheduled = await page_with(site.http, "/scheduled", "yearly")
    for part in ("run-now?topic=travel.pay&name", "run-now?topic=travel.pay&timer"):
        await submit(site.http, link(scheduled, part))

    async def have_both_run():
        return len((await site.mq.jobs.list("travel.pay", group="workers", key="yearly", state="succeeded")).items) == 2

    await eventually(have_both_run)
