"""An operation on dead letters that are named by their IDs reads only those and their neighbours."""

import asyncio

import pytest

from corgi import CorgiError, TracePlace
from corgi.client.admin.dead_letters import NEIGHBOURS, DeadLetter, LetterIds, selected_letters
from corgi.client.admin.named_letters import NamedSelection
from corgi.client.trace.traces import Traces

pytestmark = pytest.mark.long
LETTERS = 700


def named(*ids):
    return LetterIds.of(ids).selection(lambda letter: bool(LetterIds.of(ids).naming(letter)))


async def refuse(message):
    message.reject("the database is down")


@pytest.fixture
def read(monkeypatch):
    """The letters that have been read."""
    messages, convert = [], DeadLetter.of
    monkeypatch.setattr(DeadLetter, "of", lambda message: messages.append(message) or convert(message))
    return messages


async def dead_jobs(mq):
    await mq.topics.create("t", kind="tasks")
    jobs = await asyncio.gather(*[mq.submit("t", b"job") for _ in range(LETTERS)])
    await mq.run(refuse, "t", group="workers", results=True, until_idle=True)
    return jobs, mq.dead_letters("t", group="workers")


async def test_letter_of_a_job_is_found_by_its_trace(virtual_cluster, mq, read):
    jobs, letters = await dead_jobs(mq)
    for _ in range(3):  # each retry makes a copy, which fails again
        read.clear()
        assert await letters.retry(named(jobs[300].id)) == (1, 0)
        assert len(read) <= 2 * NEIGHBOURS + 1
        await mq.run(refuse, "t", group="workers", results=True, until_idle=True)
    read.clear()
    place = TracePlace("t", 0, 500)
    assert await letters.drop(NamedSelection(lambda letter: letter.origin == place, jobs=[place])) == (1, 0)
    assert len(read) <= 2 * NEIGHBOURS + 1
    assert await letters.drop(named(jobs[500].id)) == (0, 0)


async def test_job_with_reopened_copies_loses_all_its_letters(virtual_cluster, mq):
    jobs, letters = await dead_jobs(mq)
    for _ in range(2):
        await letters.retry(named(jobs[-1].id))
        await mq.run(refuse, "t", group="workers", results=True, until_idle=True)
    await mq.groups.reset("workers", "t", to={0: LETTERS})
    await mq.run(refuse, "t", group="workers", results=True, until_idle=True)
    assert await letters.drop(named(jobs[-1].id)) == (3, 0)


async def test_letter_of_a_job_is_found_without_the_right_to_trace(virtual_cluster, mq, monkeypatch):
    async def deny(*_):
        raise CorgiError("permission-denied")

    jobs, letters = await dead_jobs(mq)
    monkeypatch.setattr(Traces, "find", deny)
    assert await letters.retry(named(jobs[300].id)) == (1, 0)


async def test_named_letters_are_resolved_without_reading_the_others(virtual_cluster, mq, read):
    await mq.topics.create("t", kind="jobs")
    await mq.publish_many("t", [b"job"] * LETTERS)
    await mq.run(refuse, "t", group="g", start="earliest", until_idle=True)
    letters = mq.dead_letters("t", group="g")
    left = [letter.id async for letter in letters.unresolved()]
    for id_ in [left[at] for at in (300, 302, 301, -1, 0, 100, 290, 1, 17, 18)]:
        read.clear()
        assert [letter.id async for letter in selected_letters(letters, named(id_))] == [id_]
        assert await letters.retry(named(id_)) == (1, 0)
        assert await letters.drop(named(id_, "7-1", "none")) == (0, 0)
        assert len(read) <= 3 * (2 * NEIGHBOURS + 1)
        left.remove(id_)
    assert await letters.drop(named("0-99999")) == (0, 0)
    assert [letter.id async for letter in letters.unresolved()] == left
    assert await letters.drop() == (len(left), 0)
    assert sum(one.size for one in await letters.backlog()) == 0
