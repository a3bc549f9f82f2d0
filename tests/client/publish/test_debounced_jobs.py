"""The option ``debounce`` of a submit, in virtual time."""

import asyncio

import pytest

import corgi
from corgi.client.results import debouncing
from results_support import TOPIC, connected, error_of, failure_of, stored, upper, working

pytestmark = pytest.mark.long


async def values(mq):
    return [message.value for message in await stored(mq, TOPIC)]


async def test_burst_is_one_job_with_the_last_value(virtual_cluster):
    mq, jobs, results = await connected(virtual_cluster), [], []
    async with working(mq, upper):
        for value in "abc":
            jobs.append(await mq.submit(TOPIC, value, timer_id="burst", debounce="3s"))
            results.append(asyncio.create_task(jobs[-1].result()))
            await asyncio.sleep(2)
            assert {(await job.status()).state for job in jobs} == {"delayed"}
        assert await asyncio.gather(*results) == [b"C"] * 3
        assert await (await mq.submit(TOPIC, "d", timer_id="burst", debounce="1s")).result() == b"D"
    assert await mq.job(jobs[0].id).result() == b"C"
    assert await values(mq) == [b"c", b"d"]


async def test_longest_delay_counts_from_the_first_submit(virtual_cluster):
    mq, jobs = await connected(virtual_cluster), []
    for number in range(7):
        jobs.append(await mq.submit(TOPIC, str(number), timer_id="burst", debounce="2s", debounce_max="3500ms"))
        await asyncio.sleep(1)
    async with working(mq, upper):
        assert [await job.result() for job in jobs] == [b"3"] * 4 + [b"6"] * 3


async def test_key_and_timer_id_select_the_job(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    scopes = [{"timer_id": "burst"}, {"key": "ada"}, {"key": "bob"}, {"key": "ada", "timer_id": "other"}]
    jobs = [await mq.submit(TOPIC, str(at), debounce="1s", **scope) for at, scope in enumerate(scopes * 2)]
    async with working(mq, upper):
        assert [await job.result() for job in jobs] == [b"4", b"5", b"6", b"7"] * 2


async def test_any_handle_cancels_the_job_also_during_a_burst(virtual_cluster):
    mq = await connected(virtual_cluster)
    first = await mq.submit(TOPIC, "a", timer_id="burst", debounce="1m")
    second = await mq.submit(TOPIC, "b", timer_id="burst", debounce="1m")
    burst = asyncio.gather(*[mq.submit(TOPIC, "c", timer_id="burst", debounce="1m") for _ in range(3)])
    assert await first.cancel()
    await burst
    assert [(await failure_of(job)).state for job in (first, second)] == ["cancelled"] * 2


async def test_concurrent_submits_keep_their_order(virtual_cluster):
    mq = await connected(virtual_cluster)
    jobs = await asyncio.gather(
        *[mq.submit(TOPIC, str(number), timer_id="burst", debounce="1s") for number in range(300)]
    )
    async with working(mq, upper):
        assert set(await asyncio.gather(*[job.result() for job in jobs])) == {b"299"}


async def test_repeated_request_replaces_no_later_value(virtual_cluster, monkeypatch):
    mq = await connected(virtual_cluster)
    await mq.submit(TOPIC, "a", timer_id="burst", debounce="1s")
    for value in "bc":
        with monkeypatch.context() as patch:
            patch.setattr(debouncing, "new_token", lambda _: b"0" * 24)
            repeated = await mq.submit(TOPIC, "repeated", timer_id="burst", debounce="1s")
        await mq.submit(TOPIC, value, timer_id="burst", debounce="1s")
    async with working(mq, upper):
        assert await repeated.result() == b"C"


@pytest.mark.virtual_cluster(nodes=3)
async def test_burst_outlasts_failovers(virtual_cluster):
    mq, jobs = await connected(virtual_cluster, partitions=1), []
    for node in virtual_cluster.nodes.members:
        submitting = asyncio.create_task(mq.submit(TOPIC, str(len(jobs)), timer_id="burst", debounce="20s"))
        await asyncio.sleep(0.001)
        virtual_cluster.nodes.kill(node)
        jobs.append(await submitting)
        virtual_cluster.nodes.start(node)
        await asyncio.sleep(3)
    async with working(mq, upper):
        assert [await job.result() for job in jobs] == [b"2"] * 3
    assert await values(mq) == [b"2"]


async def test_function_keeps_a_value_that_was_sent_during_the_burst(virtual_cluster):
    app = corgi.App("shop", connection=corgi.connect(virtual_cluster.servers))

    @app.job()
    async def total(number: int, job: corgi.Context) -> int:
        return number + await job.wait_for("tip", int, timeout="1m")

    first = await total.submit(1, timer_id="burst", debounce="1s")
    assert await first.send("tip", 10)
    await total.submit(2, timer_id="burst", debounce="1s")
    await asyncio.sleep(2)
    await app.run(until_idle=True)
    assert await first.result() == 12


async def test_argument_needs_a_key_or_a_timer_id(virtual_cluster):
    app = corgi.App("shop", connection=corgi.connect(virtual_cluster.servers))

    @app.job()
    async def reindex(customer: str) -> None: ...

    @app.job()
    async def rebuild() -> None: ...

    with pytest.raises(corgi.CorgiError, match="needs a key or a timer_id") as refusal:
        await reindex.submit("ada", debounce="1s")
    assert (refusal.value.code, refusal.value.in_doubt) == ("invalid-argument", False)
    for _ in range(2):
        await rebuild.submit(debounce="1m")
    mq = await corgi.connect(virtual_cluster.servers)
    assert (await mq.timers.list("shop.rebuild")).total == 1


async def test_misuse_stores_nothing(virtual_cluster):
    mq = await connected(virtual_cluster)
    for options in (
        {"debounce_max": "1s"},
        {"debounce": "2s", "debounce_max": "1s"},
        {"debounce": "soon"},
        {"debounce": "1s", "delay": "1s"},
        {"debounce": "1s", "unique": "a"},
        {"debounce": "1s", "name": "a"},
    ):
        assert (await error_of(mq.submit(TOPIC, "a", **options))).code == "invalid-argument"
    await mq.submit(TOPIC, "plain", delay="1s", timer_id="taken")
    assert (await error_of(mq.submit(TOPIC, "a", debounce="1s", timer_id="taken"))).code == "duplicate"
    await asyncio.sleep(3)
    assert await values(mq) == [b"plain"]
