"""What flows cost as they grow: replays, entries that are read, and values that stay in memory."""

import asyncio
import os
import sys
from contextlib import suppress

import pytest
from app_support import app_of, until_state, working

import corgi
from corgi.broker.key_index.key_search import KeySearch
from corgi.broker.key_index.newest import NewestMessages
from corgi.broker.queues.flows.journals import Journals
from corgi.broker.queues.flows.records import is_head_key
from corgi.client.flows.replay import journal_updates
from corgi.client.journals.journal import Journal
from cycles import copies_in_cycles

pytestmark = pytest.mark.long
LARGE = 50_000


async def same(number: int) -> int:
    return number


async def page(number: int) -> bytes:
    return b"x" * LARGE


@pytest.fixture
def read_from_log(monkeypatch):
    """The entries that nodes read from the topics of steps."""
    read, entries = [], Journals.entries

    async def noting(*arguments):
        read.extend(found := await entries(*arguments))
        return found

    monkeypatch.setattr(Journals, "entries", noting)
    return read


async def test_passed_on_values_are_freed_without_the_garbage_collector(virtual_cluster):
    app, text = app_of(virtual_cluster), "a value that is passed on"

    async def echo(value: str) -> str:
        return value

    render = app.job()(echo)

    @app.job()
    async def report(title: str, job: corgi.Context) -> str:
        return "".join(await job.call_all("pages", render, [await job.step("title", echo, title)] * 3))

    async with working(app):
        await (await report.submit("")).result()
        with copies_in_cycles(text) as found:
            for _ in range(3):
                await (await report.submit(text)).result()
    assert not found


@pytest.mark.parametrize("ending", ["failed child", "timeout", "suspension", "saga"])
async def test_values_of_a_flow_are_freed_without_the_garbage_collector(virtual_cluster, ending):
    app, text = app_of(virtual_cluster), f"a value before a {ending}"

    async def echo(value: str) -> str:
        return value

    @app.job(attempts=1)
    async def fail() -> None:
        raise ValueError

    @app.job()
    async def flow(title: str, job: corgi.Context) -> None:
        value = await job.step("title", echo, title)
        with suppress(corgi.JobFailed, TimeoutError):
            if ending == "saga":
                async with job.saga() as saga:
                    await saga.step("book", echo, value, undo=echo)
            elif ending == "failed child":
                await job.call("child", fail)
            else:
                await job.wait_for("never", str, timeout="1ms" if ending == "timeout" else "2s")

    async with working(app):
        await (await flow.submit("")).result()
        with copies_in_cycles(text) as found:
            await (await flow.submit(text)).result()
    assert not found


def calling_in_turn(app, child, starts, **options):
    @app.job(**options)
    async def total(count: int, job: corgi.Context) -> int:
        starts.append(count)
        return sum([await job.call(f"call-{number}", child, number) for number in range(count)])

    return total


async def test_replays_do_not_grow_with_quick_calls_in_turn(virtual_cluster):
    app, starts = app_of(virtual_cluster), []

    @app.job()
    async def quick(number: int) -> int:
        await asyncio.sleep(0.03)
        return number

    total = calling_in_turn(app, quick, starts, timeout="1s", attempts=1)  # each wait restarts the timeout
    async with working(app):
        assert await (await total.submit(100)).result() == sum(range(100))
    assert len(starts) <= 15


async def test_long_flow_leaves_its_worker_for_a_slow_child(virtual_cluster):
    app, starts = app_of(virtual_cluster), []

    @app.job()
    async def slow(number: int) -> int:
        await asyncio.sleep(1)
        return number

    total = calling_in_turn(app, slow, starts)
    async with working(app):
        assert await (await total.submit(20)).result() == sum(range(20))
    assert len(starts) == 21


@pytest.mark.virtual_cluster(nodes=3, groups=3)
async def test_calls_in_turn_outlast_a_stopped_worker_and_a_failover(virtual_cluster):
    app, calls, called = app_of(virtual_cluster), [], asyncio.Queue()

    @app.job()
    async def quick(number: int) -> int:
        called.put_nowait(number)
        return number

    async def until_called(count):
        while len(calls) < count:
            calls.append(await called.get())

    total = calling_in_turn(app, quick, [])
    job, mq = await total.submit(60), await app.client()
    async with working(app):
        await until_called(20)
    assert called.qsize() < 5
    async with working(app):
        await until_called(40)
        virtual_cluster.nodes.kill((await mq.topics.describe(total.topic)).partitions[0].leader)
        assert await job.result() == sum(range(60))


async def test_following_reads_each_entry_once(virtual_cluster, monkeypatch):
    app, added, add = app_of(virtual_cluster), [], Journal.add

    def noting(self, entry):
        added.append(entry)
        add(self, entry)

    @app.job()
    async def export(job: corgi.Context) -> None:
        for number in range(10):
            await job.step(f"page-{number}", same, number)
            job.progress(number)
            await asyncio.sleep(1)

    monkeypatch.setattr(Journal, "add", noting)
    async with working(app):
        statuses = [status async for status in (await export.submit()).follow()]
    assert {len(status.steps) for status in statuses} >= set(range(1, 11))
    assert len(added) == 2 * 10  # by the worker, and by the caller


async def test_following_starts_again_with_a_new_life(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job(continues=True)
    async def count_down(left: int, job: corgi.Context) -> None:
        for number in range(left):
            await job.step(f"{left}-{number}", same, number)
        job.progress(left)
        await asyncio.sleep(1)
        if left > 1:
            await job.continue_as_new(left - 1)

    async with working(app):
        job = await count_down.submit(3)
        names = {one.progress: [step.name for step in one.steps] async for one in job.follow()}
    assert (names[3], names[2], names[1]) == (["3-0", "3-1", "3-2"], ["2-0", "2-1"], ["1-0"])


def crawling(app):
    @app.job()
    async def crawl(pages: int, job: corgi.Context) -> None:
        for number in range(pages):
            await job.step(f"page-{number}", page, number)
        for number in range(3):
            await job.wait_for(f"go-{number}", int, timeout="1h")

    return crawl


@pytest.mark.virtual_cluster(nodes=1)
async def test_status_reads_few_values_and_lists_what_is_stored(virtual_cluster, read_from_log):
    app = app_of(virtual_cluster)
    crawl = crawling(app)
    async with working(app):
        job = await crawl.submit(20)
        await until_state(job, "waiting")
        assert all([await job.send(f"go-{number}", 1) for number in range(3)])
        await job.result()
    status = await job.status()
    assert sum([entry.size for entry in read_from_log]) < 3 * LARGE
    for node in virtual_cluster.nodes.members:
        virtual_cluster.nodes.kill(node)
        virtual_cluster.nodes.start(node)
    assert await job.status() == status
    assert len(status.steps) == 23


async def test_steps_of_one_batch_share_a_search(virtual_cluster, monkeypatch):
    app, searches, newest = app_of(virtual_cluster), [], KeySearch.newest

    @app.job()
    async def wide(job: corgi.Context) -> None:
        await asyncio.gather(*[job.step(f"{number}", same, number) for number in range(30)])

    async with working(app):
        await (job := await wide.submit()).result()
    monkeypatch.setattr(KeySearch, "newest", lambda *arguments: searches.append(1) or newest(*arguments))
    assert {step.name for step in (await job.status()).steps} == set(map(str, range(30)))
    assert len(searches) < 10


@pytest.mark.virtual_cluster(nodes=1)
async def test_calls_per_step(virtual_cluster, monkeypatch):
    """Count the calls of the code for flows, in the worker and the node."""
    for library in ("sqlalchemy", "django.db"):  # once another test has imported one, steps check its transactions
        monkeypatch.delitem(sys.modules, library, raising=False)
    app, calls, folder = app_of(virtual_cluster), [], f"{os.sep}flows{os.sep}"

    def called(frame, event, _):
        if event == "call" and folder in frame.f_code.co_filename:
            calls.append(1)

    @app.job()
    async def chain(job: corgi.Context) -> None:
        for number in range(20):
            await job.step(str(number), same, number)

    async with working(app):
        await (await chain.submit()).result()
        before = sys.getprofile()
        sys.setprofile(called)
        try:
            for job in await asyncio.gather(*[chain.submit() for _ in range(32)]):
                await job.result()
        finally:
            sys.setprofile(before)
    assert len(calls) / (32 * 20) < 85


async def test_new_flow_is_searched_for_once(virtual_cluster, monkeypatch):
    app, searched, candidates = app_of(virtual_cluster), [], NewestMessages.candidates

    def noting(self, group, log, keys):
        searched.extend(filter(is_head_key, keys))
        return candidates(self, group, log, keys)

    @app.job()
    async def once(job: corgi.Context) -> int:
        return await job.step("only", same, 1)

    monkeypatch.setattr(NewestMessages, "candidates", noting)
    async with working(app):
        assert await (await once.submit()).result() == 1
    assert len(searched) == 1


async def test_worker_keeps_a_journal_beyond_its_budget(virtual_cluster, read_from_log, monkeypatch):
    monkeypatch.setattr(journal_updates, "KEPT_BYTES", LARGE)
    app = app_of(virtual_cluster)
    crawl = crawling(app)
    async with working(app):
        job = await crawl.submit(3)
        for number in range(3):
            await asyncio.sleep(5)
            assert await job.send(f"go-{number}", 1)
        await job.result()
    assert sum([entry.size for entry in read_from_log]) < LARGE
