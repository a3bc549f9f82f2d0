"""No page has more than ``PAGE_BYTES``, and the pages of a listing still have every item once."""

from functools import partial

import pytest
from steering_support import G

from corgi.client import pages
from corgi.client.transport import fetching

PAGE_BYTES = 10_000
SIZES = [10] * 6 + [3_000] * 8 + [3 * PAGE_BYTES] + [10] * 3
VALUES = [b"%02d" % number + b"x" * size for number, size in enumerate(SIZES)]


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(pages, "PAGE_BYTES", PAGE_BYTES)


async def check_pages(listing, value_of):
    found, after = [], None
    while True:
        page = await listing(after=after)
        values = [value_of(item) for item in page.items]
        assert len(values) == 1 or sum(map(len, values)) <= PAGE_BYTES
        found += values
        if (after := page.next) is None:
            break
    assert sorted(found) == VALUES


async def publish_all(mq, topic, **options):
    await mq.topics.create(topic, kind="jobs", partitions=3)
    for value in VALUES:
        await mq.publish(topic, value, key=value[:2], **options)


@pytest.mark.parametrize(("state", "options"), [("ready", {}), ("delayed", {"delay": "1h"})])
async def test_jobs(mq, name, state, options):
    await publish_all(mq, name, **options)
    await check_pages(partial(mq.jobs.list, name, state=state, **G), lambda job: job.message.value)


async def test_searches_and_traces(mq, name):
    await publish_all(mq, name)
    await check_pages(partial(mq.search, name), lambda message: message.value)
    await check_pages(partial(mq.search, name, text="x"), lambda message: message.value)
    await check_pages(partial(mq.trace_page, name), lambda trace: trace.message.value)


async def test_results_of_finished_jobs(mq, name):
    async def result_of(message):
        return VALUES[int(message.value)]

    await mq.topics.create(name, kind="jobs", partitions=3, results="1h", results_group="g")
    for number in range(len(VALUES)):
        await mq.submit(name, b"%d" % number, key=str(number))
    await mq.run(result_of, name, until_idle=True, **G)
    await check_pages(partial(mq.jobs.finished, name, **G), lambda job: job.result)


async def test_keys_of_queues(mq, name):
    await mq.topics.create(name, kind="jobs", partitions=3)
    for value in VALUES:
        await mq.publish(name, b"y" * PAGE_BYTES, key=value)
    await check_pages(partial(mq.queues.page, name, **G), lambda queue: queue.key)


async def test_peek_stops_reading_at_the_limit(mq, name, monkeypatch):
    await mq.topics.create(name, kind="jobs", partitions=1)
    for _ in range(50):
        await mq.publish(name, b"x" * 3_000, key="a")
    fetched, fetch = [], fetching.fetch
    monkeypatch.setattr(fetching, "fetch", lambda *given, **options: fetched.append(given) or fetch(*given, **options))
    assert [message.offset for message in await mq.queues.peek(name, "a", limit=50, **G)] == [0, 1, 2]
    assert len(fetched) < 10
