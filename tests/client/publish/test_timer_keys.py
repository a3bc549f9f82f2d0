"""A ``timer_id`` applies to one key."""

import asyncio

import pytest

import corgi
from corgi.base import levels
from corgi.base.jobs.origin_headers import TIMER_NAME_BYTES_MAX
from corgi.broker.delays import requests, timer_names

pytestmark = pytest.mark.long

TOPIC = "reindex"
NAME = "n" * TIMER_NAME_BYTES_MAX
KEYS = ("a", "b", "", None)


async def create(mq):
    await mq.topics.create(TOPIC, kind="tasks", partitions=1)


def publish(mq, key, name=NAME, **options):
    return mq.publish(TOPIC, b"x", key=key, delay="1h", timer_id=name, **options)


async def pending(mq):
    return {timer.id for timer in (await mq.timers.list(TOPIC)).next}


async def earlier_timer(mq, monkeypatch):
    """Return a timer with the key "a" from before the rule."""
    await create(mq)
    with monkeypatch.context() as patch:
        patch.setattr(levels, "KEYED_TIMER_NAMES", levels.NEWEST + 1)
        patch.setattr(timer_names, "keyed_name", lambda name, _: name)
        timer = await publish(mq, "a")
        assert (await publish(mq, "b")).duplicate
    return timer


async def test_debounce_replaces_only_its_own_key(mq):
    def submit(key):
        return mq.submit(TOPIC, b"x", key=key, delay="1h", timer_id=NAME, replace=True)

    await create(mq)
    jobs = [await submit(key) for key in (*KEYS, "a")]
    states = [(await mq.job(job.id).status()).state for job in jobs]
    assert states == ["cancelled", "delayed", "delayed", "delayed", "delayed"]


async def test_duplicate_needs_the_same_key(mq):
    await create(mq)
    first = [await publish(mq, key) for key in KEYS]
    again = [await publish(mq, key) for key in KEYS]
    assert [(timer.duplicate, timer.name) for timer in first] == [(False, NAME)] * len(KEYS)
    assert [(timer.duplicate, timer.id) for timer in again] == [(True, timer.id) for timer in first]


async def test_id_cancels_and_fires_one_key(mq):
    await create(mq)
    a, b, c = [await publish(mq, key) for key in "abc"]
    await a.cancel()
    await mq.timers.fire(b.id)
    assert await pending(mq) == {c.id}
    assert [event.kind for event in (await mq.trace(TOPIC, timer=a.id))[0].events][-1] == "cancelled"


@pytest.mark.parametrize(("call", "published"), [("cancel", 0), ("fire", 5)])
async def test_name_covers_all_keys(mq, monkeypatch, call, published):
    await earlier_timer(mq, monkeypatch)
    monkeypatch.setattr(requests, "CANCELLED_PER_COMMAND", 2)
    await asyncio.gather(*[publish(mq, key) for key in "bcde"])
    other = await publish(mq, "a", name="other")
    await getattr(mq.timers, call)(NAME, topic=TOPIC)
    assert await pending(mq) == {other.id}
    assert await mq.topics.offsets(TOPIC) == {0: published}
    with pytest.raises(corgi.CorgiError, match="no pending timer"):
        await getattr(mq.timers, call)(NAME, topic=TOPIC)


async def test_earlier_timer_belongs_to_its_key(mq, monkeypatch):
    earlier = await earlier_timer(mq, monkeypatch)
    again, other = await publish(mq, "a"), await publish(mq, "b")
    assert (again.duplicate, again.id, other.duplicate) == (True, earlier.id, False)
    other = await publish(mq, "b", replace=True)
    assert await pending(mq) == {earlier.id, other.id}
    with pytest.raises(corgi.CorgiError, match="is pending"):
        async with mq.atomic() as tx:
            tx.publish(TOPIC, b"x", key="a", delay="1h", timer_id=NAME)
    successor = await publish(mq, "a", replace=True)
    assert await pending(mq) == {successor.id, other.id}
