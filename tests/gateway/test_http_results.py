"""Submitted jobs over HTTP and in the console."""

import asyncio
import base64
from collections.abc import AsyncIterator
from typing import Any

import pytest
from console_support import HOSTILE, link, submit
from gateway_support import Site, embedded_site, events_of, gateway_for, problem

import corgi
from corgi.gateway import responses
from results_support import TOPIC, upper, working
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long
BINARY = b"\xff\x00<script>"
JOBS = f"/v1/topics/{TOPIC}/jobs"
WORKER = {"session_timeout": PATIENCE_S}


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with embedded_site() as site:
        created = await site.http.post("/v1/topics", json={"name": TOPIC, "kind": "jobs", "results": "1h"})
        assert created.status_code == 201, created.text
        yield site


async def by_value(job: corgi.Delivered[bytes]) -> bytes | None:
    if job.value == b"bad":
        job.reject(HOSTILE)
    return {b"none": None, b"binary": BINARY}.get(job.value, job.value)


async def ended(site: Site, url: str) -> dict[str, Any]:
    outcome = (await site.http.get(f"{url}&wait=60s")).json()
    assert outcome["ended"], outcome
    return outcome


async def test_job_url_works_on_another_gateway(site: Site) -> None:
    headers = {"idempotency-key": "once"}
    first, second = [await site.http.post(f"{JOBS}?key=k&priority=2", content=b"cat", headers=headers) for _ in "12"]
    job = first.json()
    assert (first.status_code, first.headers["location"], job["duplicate"]) == (202, job["url"], False)
    assert second.json() == job | {"duplicate": True}
    waiting = {"id": job["id"], "state": "ready", "ended": False, "error": "", "progress": None}
    async with gateway_for(site.running.gateway.options.servers, root_path="/mq") as (other, http):
        assert (await http.get(f"{job['url']}&wait=10ms")).json() == waiting
        poll = asyncio.create_task(http.get(f"{job['url']}&wait=60s"))
        await eventually(lambda: len(other.gateway.streams))
        async with working(site.mq, upper, **WORKER):
            assert (await poll).json() == waiting | {"state": "succeeded", "ended": True, "result": "CAT"}
        assert (await http.post(JOBS, content=b"x")).headers["location"].startswith("/mq/v1/job?id=")


async def test_routes_find_a_job_by_name(site: Site) -> None:
    by_name = {"id": f"{TOPIC}~name=a/1"}
    assert problem(await site.http.delete("/v1/job", params=by_name))[1] == "unknown-job"
    first, again = [(await site.http.post(f"{JOBS}?name=a/1", content=b"x")).json() for _ in range(2)]
    assert again == first | {"duplicate": True}
    for value in (1, 2):
        body = {"name": "answer", "value": value, "dedup_id": "event"}
        assert (await site.http.post("/v1/job/values", params=by_name, json=body)).status_code == 204
    outcome = (await site.http.get("/v1/job", params=by_name)).json()
    assert (outcome["state"], len(outcome["steps"])) == ("ready", 1)


async def test_unique_name_returns_the_unfinished_job(site: Site) -> None:
    first, again = [(await site.http.post(f"{JOBS}?unique=sync&key=k", content=b"x")).json() for _ in range(2)]
    assert again == first | {"duplicate": True}
    await site.http.delete(first["url"])
    assert not (await site.http.post(f"{JOBS}?unique=sync&key=k", content=b"x")).json()["duplicate"]
    assert problem(await site.http.post(f"{JOBS}?unique=", content=b"x")) == (400, "invalid-argument")


async def test_each_kind_of_ending_is_reported(site: Site) -> None:
    urls = [(await site.http.post(JOBS, content=value)).json()["url"] for value in ("binary", "none", "", "bad")]
    async with working(site.mq, by_value, **WORKER):
        binary, none, empty, dead = [await ended(site, url) for url in urls]
    assert base64.b64decode(binary["result_base64"]) == BINARY
    assert (none["state"], "result" in none, empty["result"]) == ("succeeded", False, "")
    assert (dead["state"], dead["error"]) == ("dead", f"Rejected: {HOSTILE}")
    for query in ("", "?delay=1h"):
        url = (await site.http.post(JOBS + query, content=b"x")).json()["url"]
        assert (await site.http.delete(url)).status_code == 204
        assert problem(await site.http.delete(url)) == (409, "job-over")
        assert (await ended(site, url))["state"] == "cancelled"


async def test_events_report_progress_and_end_with_the_result(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(responses, "KEEP_ALIVE_S", 0.01)
    steps: asyncio.Queue[str] = asyncio.Queue()

    async def handle(job: corgi.Delivered[bytes]) -> str:
        while step := await steps.get():
            job.progress({"step": step})
        return "one\n\ndata: two"

    url = (await site.http.post(JOBS, content=b"x")).json()["events_url"]
    async with events_of(site.http, url) as events:
        assert (await anext(events)).name == "ready"
        assert (await anext(events)).data["state"] == "ready"
        async with working(site.mq, handle, **WORKER):
            for step in ("first", HOSTILE):
                steps.put_nowait(step)
                assert (await anext(events)).data["progress"] == {"step": step}
            steps.put_nowait("")
            [last] = [one.data async for one in events]
    assert (last["ended"], last["result"]) == (True, "one\n\ndata: two")
    async with events_of(site.http, url) as events:
        assert [one.data async for one in events] == [{}, last]


async def test_disconnect_ends_a_stream_and_withdraws_a_request(site: Site) -> None:
    started, stopped = asyncio.Event(), asyncio.Event()

    async def hang(job: corgi.Delivered[bytes]) -> None:
        if not job.value:
            return
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            stopped.set()

    url = (await site.http.post(f"{JOBS}?delay=1h", content=b"x")).json()["events_url"]
    async with events_of(site.http, url) as events:
        assert [(await anext(events)).name, (await anext(events)).data["state"]] == ["ready", "delayed"]
    async with working(site.mq, hang, **WORKER):
        await until_attached(site)
        request = asyncio.create_task(site.http.post(f"/v1/topics/{TOPIC}/requests?wait=60s", content=b"x"))
        await started.wait()
        request.cancel()
        await stopped.wait()
    await eventually(lambda: not len(site.running.gateway.streams))


async def test_stopping_gateway_answers_long_polls_and_requests(site: Site) -> None:
    started, finish = asyncio.Event(), asyncio.Event()

    async def hang(job: corgi.Delivered[bytes]) -> None:
        if job.value:
            started.set()
            await finish.wait()

    url = (await site.http.post(f"{JOBS}?delay=1h", content=b"x")).json()["url"]
    async with working(site.mq, hang, **WORKER):
        await until_attached(site)
        poll = asyncio.create_task(site.http.get(f"{url}&wait=60s"))
        request = asyncio.create_task(site.http.post(f"/v1/topics/{TOPIC}/requests?wait=60s", content=b"x"))
        await started.wait()
        await eventually(lambda: len(site.running.gateway.streams) == 2)
        site.running.gateway.streams.stop()
        answers = await asyncio.gather(poll, request)
        finish.set()
    assert answers[0].json()["state"] == "delayed"
    assert problem(answers[1]) == (504, "outcome-unknown")


async def until_attached(site: Site) -> None:
    await (await site.mq.submit(TOPIC, b"")).result(PATIENCE_S)


async def test_request_returns_the_result_or_an_error(site: Site) -> None:
    url = f"/v1/topics/{TOPIC}/requests?wait=60s"
    assert problem(await site.http.post(url, content=b"x"))[1] == "no-worker"
    async with working(site.mq, by_value, **WORKER):
        await until_attached(site)
        assert (await site.http.post(f"{url}&key=k", content=b"hello")).json() == {"result": "hello"}
        assert (await site.http.post(url, content=b"none")).json() == {}
        assert problem(await site.http.post(url, content=b"bad")) == (409, "job-failed")


async def test_batch_names_its_failures(site: Site) -> None:
    await site.mq.topics.create("done")
    jobs = [{"value": "a", "key": "k", "headers": {"h": "v"}}, {"value": "bad"}, {"json": [1]}]
    response = await site.http.post(
        f"/v1/topics/{TOPIC}/job-batches", json={"jobs": jobs, "then": {"topic": "done", "value": "all"}}
    )
    batch = response.json()
    assert (response.status_code, response.headers["location"]) == (202, batch["url"])
    async with working(site.mq, by_value, **WORKER):
        outcome = await ended(site, batch["url"])
    assert (outcome["jobs"], outcome["failed"], "result_base64" in outcome) == (batch["jobs"], {"1": "dead"}, False)
    assert await site.mq.job(batch["jobs"][2]).result() == b"[1]"
    [callback] = [message async for message in site.mq.replay("done")]
    assert (callback.value, callback.header("corgi-batch-failures")) == (b"all", b"1")
    page = (await site.http.get("/job", params={"id": batch["id"]})).text
    assert "2 succeeded, 1 dead" in page


async def test_http_worker_gives_a_result(site: Site) -> None:
    url = (await site.http.post(JOBS, content=b"x")).json()["url"]
    [job] = (await site.http.post(f"/v1/topics/{TOPIC}/receive?group=workers&lease=1h")).json()["messages"]
    results = f"/v1/topics/{TOPIC}/results?receipt={job['receipt']}"
    assert problem(await site.http.post(results, content=bytes(600_000))) == (413, "record-too-large")
    assert (await site.http.post(results, content=BINARY)).status_code == 204
    assert base64.b64decode((await ended(site, url))["result_base64"]) == BINARY


async def test_batch_with_an_idempotency_key_is_stored_once(site: Site) -> None:
    request = {"json": {"jobs": [{"value": "a"}]}, "headers": {"idempotency-key": "k"}}
    first, again = [await site.http.post(f"/v1/topics/{TOPIC}/job-batches", **request) for _ in range(2)]
    assert again.json() == first.json() | {"duplicate": True, "jobs": []}


async def test_invalid_requests_store_nothing(site: Site) -> None:
    await site.mq.topics.create("plain", queues=True)
    batches = f"/v1/topics/{TOPIC}/job-batches"
    responses = [
        await site.http.post("/v1/topics/plain/jobs", content=b"x"),
        await site.http.post(f"{JOBS}?timestamp=1", content=b"x"),
        await site.http.post(f"{JOBS}?wait=1s", content=b"x"),
        await site.http.post(f"/v1/topics/{TOPIC}/requests?delay=1s", content=b"x"),
        await site.http.post(f"/v1/topics/{TOPIC}/requests?wait=61s", content=b"x"),
        await site.http.post(batches, json={"jobs": [{"value": "a"}, {"value": "b", "json": 1}]}),
        await site.http.post(batches, json={"jobs": [{"value": "a"}]}, headers={"idempotency-key": "k" * 300}),
        await site.http.post("/v1/topics", json={"name": "log", "results": "1h"}),
        await site.http.get("/v1/job?id=jobs/0@0"),
        await site.http.get("/v1/job/events?id=~"),
        await site.http.delete("/v1/job"),
    ]
    assert [problem(response) for response in responses] == [(400, "invalid-argument")] * len(responses)
    assert [message async for message in site.mq.replay(TOPIC)] == []


async def test_console_shows_state_progress_and_result(site: Site) -> None:
    finish = asyncio.Event()

    async def handle(job: corgi.Delivered[bytes]) -> bytes | None:
        job.progress({"at": HOSTILE})
        await finish.wait()
        return await by_value(job)

    async def page_of(offset: int, text: str) -> str:
        page = (await site.http.get(f"/message?topic={TOPIC}&partition=0&offset={offset}")).text
        assert "<script>alert" not in page
        return page if text in page else ""

    jobs = [await site.mq.submit(TOPIC, value) for value in (HOSTILE, "binary", "bad")]
    await site.mq.publish(TOPIC, b"not submitted")
    delayed = await site.mq.submit(TOPIC, b"x", delay="1h")
    page = (await site.http.get("/message", params={"topic": TOPIC, "timer": delayed.id.partition("~")[0]})).text
    assert f">{delayed.id}<" in page
    assert "Delayed</span>" in page
    async with working(site.mq, handle, **WORKER):
        await eventually(lambda: page_of(0, "<dt>Progress"))
        finish.set()
        await asyncio.gather(*[job.result(PATIENCE_S) for job in jobs], return_exceptions=True)
    assert "&lt;script&gt;" in (await page_of(0, "Succeeded")).partition("<h2>Result")[2].partition("</section>")[0]
    assert (await site.http.get(link(await page_of(1, "Succeeded"), "/job/result"))).content == BINARY
    assert await page_of(2, "<dt>Error")
    assert not await page_of(3, "<h2>Outcome")
    letter = await site.http.get(f"/message?topic={TOPIC}.dead.workers&partition=0&offset=0")
    assert (letter.status_code, "<h2>Outcome" in letter.text) == (200, False)
    await site.mq.topics.trim(TOPIC, await site.mq.topics.offsets(TOPIC))
    assert "<h2>Result" in (await site.http.get("/job", params={"id": jobs[0].id})).text


async def test_console_creates_a_topic_with_results(site: Site) -> None:
    assert (await submit(site.http, "/topics", name="resize", kind="jobs", results="2h")).status_code == 200
    assert (await site.mq.topics.describe("resize.results")).config["retention_ms"] == "7200000"
    assert (await submit(site.http, "/topics", name="log", kind="stream", results="2h")).status_code == 400
