"""Submitting jobs, and reading their results and progress."""

import asyncio
import pickle

import msgspec
import pytest

import corgi
from corgi.base.jobs.job_results import RESULT_BYTES_MAX
from results_support import GROUP, TOPIC, connected, error_of, failure_of, stored, upper, working
from suites.known_issues import expect

pytestmark = pytest.mark.long


async def test_another_client_resumes_a_job(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=3)
    jobs = [await mq.submit(TOPIC, f"job {number}", key=str(number)) for number in range(6)]
    assert await jobs[0].status() == corgi.JobStatus("ready")
    other = await corgi.connect(virtual_cluster.servers)
    async with working(mq, upper):
        assert [await other.job(job.id).result() for job in jobs] == [b"JOB %d" % number for number in range(6)]
    assert (await jobs[0].status()).state == "succeeded"


@pytest.mark.parametrize(("returned", "result"), [(None, None), (b"", b""), ("é", "é".encode())])
async def test_empty_and_text_results(virtual_cluster, returned, result):
    mq = await connected(virtual_cluster)
    async with working(mq, lambda _: returned):
        assert await (await mq.submit(TOPIC, b"")).result() == result


@pytest.mark.parametrize(
    ("returned", "text"),
    [
        (bytes(RESULT_BYTES_MAX + 1), f"the limit is {RESULT_BYTES_MAX}"),
        ({"a": 1}, "a dict, not bytes or text; run the handler with"),
    ],
    ids=["too large", "not bytes"],
)
async def test_invalid_result_fails_the_job_at_once(virtual_cluster, returned, text):
    mq = await connected(virtual_cluster)
    attempts = []
    async with working(mq, lambda message: attempts.append(message.attempt) or returned) as worker:
        failure = await failure_of(await mq.submit(TOPIC, b""))
    assert (failure.state, attempts, worker.result().handled) == ("dead", [1], 0)
    assert text in failure.error


async def test_largest_results_arrive_in_several_replies(virtual_cluster):
    mq = await connected(virtual_cluster)
    jobs = [await mq.submit(TOPIC, bytes([number])) for number in range(10)]
    async with working(mq, lambda message: message.value * RESULT_BYTES_MAX):
        await jobs[-1].result()
    results = await asyncio.gather(*[job.result() for job in jobs])
    assert results == [bytes([number]) * RESULT_BYTES_MAX for number in range(10)]


async def test_full_reply_reports_no_ended_job_as_ready(virtual_cluster, monkeypatch):
    monkeypatch.setattr("corgi.broker.queues.outcomes.reports.REPLY_BYTES_MAX", 1)
    mq = await connected(virtual_cluster)
    async with working(mq, upper):
        jobs = [await mq.submit(TOPIC, b"x", delay=delay) for delay in (None, None, "1ms", "1ms")]
        await asyncio.gather(*[job.result() for job in jobs])
    assert [status.state for status in await asyncio.gather(*[job.status() for job in jobs])] == ["succeeded"] * 4


async def test_timer_name_of_a_published_message_is_refused(virtual_cluster):
    mq = await connected(virtual_cluster)
    await mq.publish(TOPIC, b"published", delay="1h", timer_id="name")
    assert (await error_of(mq.submit(TOPIC, b"x", delay="1h", timer_id="name"))).code == "duplicate"


async def test_follow_up_with_the_same_headers_leaves_the_result(virtual_cluster):
    async def handle(message):
        if message.value == b"first":
            await mq.publish(TOPIC, b"follow-up", headers=message.headers)
        return message.value

    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"first")
    await mq.run(handle, TOPIC, group=GROUP, results=True, until_idle=True)
    assert await job.result() == b"first"


async def test_timeout_leaves_the_job(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"late")
    assert (await error_of(job.result("25s"))).code == "timeout"
    async with working(mq, upper):
        assert await job.result() == b"LATE"


async def test_retried_job_has_one_result(virtual_cluster):
    async def flaky(message):
        if message.attempt < 3:
            message.retry()
        return str(message.attempt)

    mq = await connected(virtual_cluster)
    async with working(mq, flaky):
        assert await (await mq.submit(TOPIC, b"")).result() == b"3"
    assert [message.value for message in await stored(mq, "jobs.results")] == [b"3"]


async def test_result_of_a_settled_job_does_not_hold_back_the_others(virtual_cluster):
    """One of the jobs in a worker's write was settled meanwhile, as after a lost lease."""
    from corgi.client.transport.requests import ask_for, route_of
    from corgi.wire.queue_messages import SettleMessages, SettleMessagesReply

    go = asyncio.Event()
    started = []

    async def slow(message):
        started.append(message.value)
        await go.wait()
        return message.value

    mq = await connected(virtual_cluster)
    jobs = [await mq.submit(TOPIC, str(number)) for number in range(3)]
    other = await corgi.connect(virtual_cluster.servers)
    route = await route_of(other._shell, TOPIC)
    async with working(mq, slow):
        await asyncio.sleep(1)
        await ask_for(other._shell, SettleMessages(route.topic, 0, GROUP, (1,), cause=0), SettleMessagesReply)
        go.set()
        assert [await jobs[0].result(), await jobs[2].result()] == [b"0", b"2"]
        assert (await failure_of(jobs[1])).state == "no_result"
    assert started == [b"0", b"1", b"2"]
    assert len(await stored(mq, "jobs.results")) == 2


async def test_results_are_written_together(virtual_cluster):
    mq = await connected(virtual_cluster)
    jobs = await asyncio.gather(*[mq.submit(TOPIC, b"x") for _ in range(600)])
    async with working(mq, upper) as worker:
        assert set(await asyncio.gather(*[job.result() for job in jobs])) == {b"X"}
    assert worker.result().commits < 60


async def test_idle_callers_share_requests(virtual_cluster, monkeypatch):
    from corgi.broker.queues.outcomes.reports import Inquiry

    mq = await connected(virtual_cluster)
    callers = [asyncio.create_task((await mq.submit(TOPIC, b"x")).result(None)) for _ in range(40)]
    await asyncio.sleep(11)
    answered = []
    reports = Inquiry.reports
    monkeypatch.setattr(Inquiry, "reports", lambda self: answered.append(self) or reports(self))
    await asyncio.sleep(20)
    assert len(answered) == 2
    async with working(mq, upper):
        assert set(await asyncio.gather(*callers)) == {b"X"}


async def test_progress_is_followed_to_the_end(virtual_cluster):
    async def steps(message):
        for percent in (10, 60):
            message.progress({"percent": percent})
            await asyncio.sleep(1)
        return b"done"

    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"")
    statuses = job.follow()
    assert await anext(statuses) == corgi.JobStatus("ready")
    async with working(mq, steps):
        seen = [status async for status in statuses]
    assert [status.progress["percent"] for status in seen] == [10, 60, 60]
    assert [status.state for status in seen] == ["running", "running", "succeeded"]
    assert await mq.job(job.id).status() == corgi.JobStatus("succeeded", progress={"percent": 60})


@pytest.mark.parametrize("attempt", [1, 2])
async def test_job_is_running_with_its_first_progress(virtual_cluster, attempt):
    async def report(message):
        if message.attempt < attempt:
            raise ValueError
        message.progress("begun")
        await asyncio.sleep(1)

    mq = await connected(virtual_cluster)
    async with working(mq, report):
        for _ in range(3):
            statuses = (await mq.submit(TOPIC, b"")).follow()
            assert [status.state async for status in statuses if status.progress] == ["running", "succeeded"]


async def test_frequent_progress_is_coalesced(virtual_cluster):
    async def busy(message):
        for step in range(1_000):
            message.progress(step)
        await asyncio.sleep(1)

    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"")
    async with working(mq, busy):
        await job.result()
    assert (await job.status()).progress == 999
    assert len(await stored(mq, "jobs.results")) == 2


@pytest.mark.parametrize(
    ("value", "results", "code"),
    [("x" * 5_000, True, "record-too-large"), (object(), True, "codec"), (1, False, "invalid-argument")],
    ids=["too large", "not JSON", "without results"],
)
async def test_invalid_progress_is_refused(virtual_cluster, value, results, code):
    mq = await connected(virtual_cluster)
    async with working(mq, lambda message: message.progress(value), results=results, attempts=1):
        assert code in (await failure_of(await mq.submit(TOPIC, b""))).error


@pytest.mark.parametrize(
    "options", [{"dedup_id": "a"}, {"dedup_id": "a", "delay": "2s"}, {"timer_id": "a", "delay": "2s"}], ids=str
)
async def test_duplicate_is_the_first_job(virtual_cluster, options):
    mq = await connected(virtual_cluster, partitions=2)
    first = await mq.submit(TOPIC, b"first", **options)
    second = await mq.submit(TOPIC, b"second", **options)
    assert (second.id, second.duplicate, first.duplicate) == (first.id, True, False)
    async with working(mq, upper):
        assert await second.result() == b"FIRST"


async def test_duplicate_of_a_deleted_message_has_its_result(virtual_cluster):
    mq = await connected(virtual_cluster)
    async with working(mq, upper):
        await (await mq.submit(TOPIC, b"first", dedup_id="a")).result()
    await mq.topics.trim(TOPIC, {0: 1})
    assert await (await mq.submit(TOPIC, b"second", dedup_id="a")).result() == b"FIRST"


async def test_delayed_job_keeps_its_id(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"later", delay="1h")
    assert (await job.status()).state == "delayed"
    await mq.jobs.run_now(job.id, group=GROUP)
    await asyncio.sleep(1)
    assert (await mq.job(job.id).status()).state == "ready"
    async with working(mq, upper):
        assert await job.result() == b"LATER"
    assert (await error_of(mq.jobs.run_now(job.id, group=GROUP))).code == "job-over"


async def test_reused_timer_name_is_another_job(virtual_cluster):
    mq = await connected(virtual_cluster)
    due = int(virtual_cluster.wall() * 1000) + 3_600_000
    first = await mq.submit(TOPIC, b"first", timer_id="a", deliver_at=due)
    assert await first.cancel()
    second = await mq.submit(TOPIC, b"second", timer_id="a", deliver_at=due)
    assert not await first.cancel()
    assert [(await job.status()).state for job in (first, second)] == ["cancelled", "delayed"]


async def test_only_the_results_group_decides(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    async with working(mq, upper, group="audit", results=False):
        await asyncio.sleep(1)
    assert (await job.status()).state == "ready"
    refusal = await error_of(mq.run(upper, TOPIC, group="audit", results=True))
    assert (refusal.code, refusal.hint) == ("invalid-argument", "use group='workers', or omit results=True")


async def test_published_message_gets_no_result(virtual_cluster):
    mq = await connected(virtual_cluster)
    await mq.publish(TOPIC, b"plain")
    async with working(mq, upper) as worker:
        assert await mq.request(TOPIC, b"submitted") == b"SUBMITTED"
    assert (worker.result().handled, len(await stored(mq, "jobs.results"))) == (2, 1)
    assert (await mq.queues.stats(TOPIC, group=GROUP)).ready == 0


async def test_copied_headers_do_not_share_a_result(virtual_cluster):
    mq = await connected(virtual_cluster)
    first = await mq.submit(TOPIC, b"first")
    [message] = await stored(mq, TOPIC)
    second = await mq.submit(TOPIC, b"second", headers=message.headers)
    async with working(mq, upper):
        assert [await second.result(), await first.result()] == [b"SECOND", b"FIRST"]


class Size(msgspec.Struct):
    width: int


async def test_typed_jobs_and_results(virtual_cluster):
    mq = await connected(virtual_cluster)
    topic = mq.topic(TOPIC, Size).returning(list[int])
    worker = asyncio.create_task(topic.run(lambda message: [message.value.width] * 2, group=GROUP))
    job = await topic.submit(Size(3))
    assert (await topic.job(job.id).result(), await mq.job(job.id).result()) == ([3, 3], b"[3,3]")
    assert await topic.request(Size(4)) == [4, 4]
    batch = await topic.submit_batch([Size(5), ("key", Size(6))])
    assert [await topic.job(id_).result() for id_ in (await batch.result()).jobs] == [[5, 5], [6, 6]]
    worker.cancel()


async def test_invalid_arguments(virtual_cluster):
    mq = await connected(virtual_cluster)
    await mq.topics.create("plain", queues=True)
    calls = [
        mq.submit("plain", b"", key="k"),
        mq.submit(TOPIC, b"", acks="none"),
        mq.request(TOPIC, b"", delay="1s"),
        mq.run(upper, "plain", group=GROUP, results=True),
        mq.run(upper, TOPIC, group=GROUP, results="yes"),
        mq.run(upper, TOPIC, group=GROUP, results=True, semantics="at_most_once"),
    ]
    assert [(await error_of(call)).code for call in calls] == ["invalid-argument"] * len(calls)
    for id_ in ("jobs/0@1", "jobs/0@1~abc", None):
        with pytest.raises(corgi.CorgiError, match="not the ID of a submitted job"):
            mq.job(id_)
    assert await stored(mq, TOPIC) == []


def test_failure_can_be_pickled():
    copy = pickle.loads(pickle.dumps(corgi.JobFailed("jobs/0@1", "dead", "boom")))  # noqa: S301
    assert (type(copy), copy.code, copy.state, copy.error) == (corgi.JobFailed, "job-failed", "dead", "boom")


@pytest.mark.known_issue("follow-fails-early-in-an-outage")
async def test_follow_outlasts_an_outage_within_its_timeout(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, "job")
    for node in virtual_cluster.nodes.members:
        virtual_cluster.nodes.pause(node)
    first = asyncio.ensure_future(anext(job.follow("2m")))
    await asyncio.sleep(60)
    for node in virtual_cluster.nodes.members:
        virtual_cluster.nodes.resume(node)
    expect(await asyncio.gather(first, return_exceptions=True), [corgi.JobStatus("ready")])
