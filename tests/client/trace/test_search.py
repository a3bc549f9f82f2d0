"""``mq.search``, ``mq.trace_page``, and the reads of ``mq.topics`` that affect no consumer."""

from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest

import corgi
from corgi import CorgiError, Message
from corgi.client.trace import search

pytestmark = pytest.mark.long


BASE_MS = 4_000_000_000_000
COUNT = 60


def at(number: int) -> datetime:
    return datetime.fromtimestamp(BASE_MS / 1000 + number, UTC)


async def fill(mq: corgi.Corgi, topic: str) -> None:
    """Publish message n with the time ``at(n)``. Partition 3 stays empty."""
    await mq.topics.create(topic, partitions=5)
    for first in range(0, COUNT, 20):
        await mq.publish_many(topic, [
            Message(key=b"k%d" % (n % 7), value=b"Value %d" % n, headers=(("h", b"<%d>" % (n % 2)),),
                    partition=(0, 1, 2, 4, 4)[n % 5], timestamp=BASE_MS + 1000 * n)
            for n in range(first, first + 20)
        ])  # fmt: skip


async def all_pages(call: Callable[..., Awaitable[corgi.Page[Any]]], limit: int) -> list[Any]:
    items, after = [], None
    for _ in range(5 * COUNT):
        page = await call(after=after, limit=limit)
        assert len(page.items) <= limit
        items += page.items
        if (after := page.next) is None:
            assert page.scanned == page.total
            return items
    raise AssertionError("the search does not end")


def numbers(messages: list[Message[bytes]]) -> list[int]:
    return [int(message.value.split()[1]) for message in messages]


FILTERS = {
    "none": ({}, lambda n: True),
    "key": ({"key": "k3"}, lambda n: n % 7 == 3),
    "header": ({"header": ("h", "1")}, lambda n: n % 2),
    "text": ({"text": "vALUE 1"}, lambda n: str(n).startswith("1")),
    "time": ({"since": at(10), "until": at(45)}, lambda n: 10 <= n < 45),
    "partition": ({"partition": 4}, lambda n: n % 5 > 2),
    "empty partition": ({"partition": 3}, lambda n: False),
    "together": (
        {"header": ("h", "0"), "text": "2", "until": at(50)},
        lambda n: n in (2, 12, 32, 42, *range(20, 30, 2)),
    ),
}


@pytest.mark.parametrize(("limit", "step_s"), [(1, 0.0), (4, 60.0), (100, 60.0)])
async def test_search_returns_each_match_once_newest_first(
    virtual_cluster, name: str, monkeypatch: pytest.MonkeyPatch, limit: int, step_s: float
) -> None:
    monkeypatch.setattr(search, "STEP_S", step_s)
    async with corgi.connect(virtual_cluster.servers) as mq:
        await fill(mq, name)
        for label, (options, wanted) in FILTERS.items():
            expected = [n for n in reversed(range(COUNT)) if wanted(n)]
            assert numbers(await all_pages(partial(mq.search, name, **options), limit)) == expected, label
        monkeypatch.setattr(search, "PARTITIONS_AT_ONCE", 2)
        found = numbers(await all_pages(partial(mq.search, name, text="1"), limit))
        assert sorted(found) == [n for n in range(COUNT) if "1" in str(n)]


async def test_text_match_is_returned_before_other_partitions_are_exhausted(
    virtual_cluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search, "STEP_S", 0.0)
    async with corgi.connect(virtual_cluster.servers) as mq:
        await fill(mq, name)
        page = await mq.search(name, text="Value 59", limit=2)
        assert (numbers(page.items), page.scanned) == ([59], 8)
        assert (await mq.search(name, text="Value 59", limit=2, after=page.next)).scanned > 40  # the rounds grow


async def test_trace_pages_are_the_reverse_of_trace(virtual_cluster, name: str) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await fill(mq, name)
        paged = await all_pages(partial(mq.trace_page, name, header=("h", "1")), 7)
        whole = await mq.trace(name, header=("h", "1"), limit=COUNT)
    assert numbers([one.message for one in whole]) == list(range(1, COUNT, 2))
    assert [one.message for one in paged] == [one.message for one in reversed(whole)]


async def test_search_continues_after_a_deletion_and_ignores_new_messages(virtual_cluster, name: str) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create(name)
        await mq.publish_many(name, [b"v %d" % n for n in range(10)])
        first = await mq.search(name, limit=3)
        assert (numbers(first.items), first.scanned, first.total) == ([9, 8, 7], 3, 10)
        await mq.publish(name, b"v 10")
        await mq.topics.trim(name, {0: 5})
        rest = await mq.search(name, after=first.next)
        assert (numbers(rest.items), rest.next) == ([6, 5], None)


async def test_search_hides_uncommitted_messages(virtual_cluster, name: str) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create(name)
        await mq.publish(name, b"v 0")
        await (await mq.prepare(name, b"v 1", producer=name)).rollback()
        await mq.publish(name, b"v 2")
        prepared = await mq.prepare(name, b"v 3", producer=name)
        assert numbers(await all_pages(partial(mq.search, name), 2)) == [2, 0]
        await prepared.commit()
        assert numbers(await all_pages(partial(mq.search, name), 2)) == [3, 2, 0]


async def test_fetch_and_read(virtual_cluster, name: str) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        described = await mq.topics.create(name, partitions=2)
        for n in range(4):
            await mq.publish(name, b"v %d" % n, partition=1)
        await mq.topics.trim(name, {1: 1})
        messages, following = await mq.topics.fetch(name, 1, 2)
        assert (numbers(messages), following) == ([2], 3)
        assert numbers((await mq.topics.fetch(described, 1, 1, bytes_max=1_000)).messages) == [1, 2, 3]
        assert await mq.topics.fetch(name, 1, 4) == ([], 4)
        assert numbers(await mq.topics.read(name, [(1, 3), (1, 0), (0, 0), (1, 1), (1, 99)])) == [3, 1]
        assert await mq.topics.offset_totals([described]) == {described.id: (1, 4)}
        await mq.topics.delete(name)
        await mq.topics.create(name, partitions=2)
        assert await mq.topics.offset_totals([described]) == {}
        with pytest.raises(CorgiError, match="unknown-topic"):
            await mq.topics.fetch(described, 0, 0)


async def test_bad_arguments_are_refused(virtual_cluster, name: str) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create(name, queues=True, delays=True)
        pages = (
            partial(mq.search, name), partial(mq.trace_page, name), partial(mq.queues.page, name, group="g"),
            mq.timers.page, mq.users.audit_page, mq.dead_letters(name, group="g").page,
        )  # fmt: skip
        for page in pages:
            for options in ({"after": "1-x"}, {"after": "-1"}, {"after": 5}, {"after": "9" * 99}, {"limit": 0}):
                with pytest.raises(CorgiError, match="invalid-argument"):
                    await page(**options)
        for call in (partial(mq.search, name, partition=1), partial(mq.topics.fetch, name, 1, 0)):
            with pytest.raises(CorgiError, match="unknown-partition"):
                await call()
        with pytest.raises(CorgiError, match="invalid-argument"):
            await mq.topics.read(name, [(0, -1)])
