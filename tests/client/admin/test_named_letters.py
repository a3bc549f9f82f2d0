"""An operation on dead letters that are named by their IDs reads only those and their neighbours."""

from __future__ import annotations

import pytest

from corgi.client.admin.dead_letters import NEIGHBOURS, DeadLetter, LetterIds, NamedSelection, selected_letters

pytestmark = pytest.mark.long
LETTERS = 700


def named(*ids):
    return NamedSelection(LetterIds.of(ids), lambda letter: letter.id in ids)


async def refuse(message):
    message.reject("the database is down")


async def test_named_letters_are_resolved_without_reading_the_others(virtual_cluster, mq, monkeypatch):
    await mq.topics.create("t", kind="jobs")
    await mq.publish_many("t", [b"job"] * LETTERS)
    await mq.run(refuse, "t", group="g", start="earliest", until_idle=True)
    letters = mq.dead_letters("t", group="g")
    left = [letter.id async for letter in letters.unresolved()]
    read, convert = [], DeadLetter.of
    monkeypatch.setattr(DeadLetter, "of", lambda message: read.append(message) or convert(message))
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
