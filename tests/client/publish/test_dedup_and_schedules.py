"""Deduplication IDs, timer IDs and recurring schedules in virtual time."""

import asyncio
from contextlib import suppress
from unittest import mock

import msgspec
import pytest

import corgi
from corgi.client.core.client import Client
from corgi.client.transport.requests import ask, ask_for
from corgi.core.state.delays import dedup, schedules
from corgi.wire.delay_messages import CancelTimerReply

pytestmark = pytest.mark.long


async def code_of(call):
    with pytest.raises(corgi.CorgiError) as error:
        await call
    return error.value.code


async def test_one_of_many_concurrent_publishes_with_an_id_is_stored(mq, name):
    await mq.topics.create(name, partitions=4, queues=True, keyless=True)
    receipts = await asyncio.gather(*[mq.publish(name, b"%d" % n, dedup_id="report-7") for n in range(20)])
    (first,) = [receipt for receipt in receipts if not receipt.duplicate]
    assert {(one.partition, one.offset, one.timestamp) for one in receipts} == {
        (first.partition, first.offset, first.timestamp)
    }
    assert len([message async for message in mq.replay(name)]) == 1
    (trace,) = await mq.trace(name, at=(first.partition, first.offset))
    assert "report-7" in trace.events[0].text


async def test_an_id_belongs_to_its_topic_and_its_window(mq, name):
    for topic in (name, f"{name}-2"):
        await mq.topics.create(topic, colocate_with="" if topic == name else name)
        assert not (await mq.publish(topic, b"", dedup_id="a", dedup_for="1m")).duplicate
    await asyncio.sleep(59.8)
    assert (await mq.publish(name, b"", dedup_id="a")).duplicate
    await asyncio.sleep(0.2)
    receipt = await mq.publish(name, b"", dedup_id="a")
    assert (receipt.duplicate, receipt.offset) == (False, 1)


async def test_a_duplicate_of_a_delayed_message_returns_its_timer(mq, name):
    await mq.topics.create(name)
    first = await mq.publish(name, b"", delay="1h", dedup_id="a")
    second = await mq.publish(name, b"", delay="2h", dedup_id="a")
    assert (second.id, second.due, second.duplicate, first.duplicate) == (first.id, first.due, True, False)
    await second.cancel()
    assert (await mq.timers.list(name)).total == 0


async def test_a_timer_id_is_unique_while_pending_and_can_be_used_again(mq, name):
    await mq.topics.create(name, partitions=3, queues=True, keyless=True)
    first = await mq.publish(name, b"old", key="k", delay="1h", timer_id="task/1")
    again = await mq.publish(name, b"other", key="k", delay="2h", timer_id="task/1")
    assert (again.duplicate, again.due, again.name) == (True, first.due, "task/1")
    await mq.timers.cancel("task/1", topic=name)
    assert await code_of(mq.timers.cancel("task/1", topic=name)) == "timer-over"
    for offset in range(2):
        assert not (await mq.publish(name, b"new", key="k", delay="1ms", timer_id="task/1")).duplicate
        assert (await mq.get(name, "k", after=offset - 1, wait="1m")).value == b"new"


async def requests_of(mq, call):
    """Await a call, and return the requests that it sent."""
    with mock.patch.object(Client, "ask", autospec=True, side_effect=Client.ask) as spy, suppress(corgi.CorgiError):
        await call
    return [one.args[1] for one in spy.call_args_list if one.args[0] is mq._shell.core]


@pytest.mark.parametrize("pending", [True, False])
async def test_a_late_copy_of_a_cancellation_spares_the_next_timer_with_that_name(mq, name, pending):
    await mq.topics.create(name)
    if pending:
        await mq.publish(name, b"old", delay="1h", timer_id="a")
    sent = await requests_of(mq, mq.timers.cancel("a", topic=name))
    assert not (await mq.publish(name, b"new", delay="1h", timer_id="a")).duplicate
    replies = [(await ask(mq._shell, request))[0] for request in sent]
    assert (await mq.timers.list(name)).total == 1
    assert not replies[-1].error


async def test_a_repeated_cancellation_reports_that_a_named_timer_has_fired(mq, name):
    await mq.topics.create(name, queues=True)
    await mq.publish(name, b"old", key="k", delay="1h", timer_id="a")
    *_, cancellation = await requests_of(mq, mq.timers.cancel("a", topic=name))
    await mq.publish(name, b"new", key="k", delay="1ms", timer_id="a")
    await mq.get(name, "k", wait="1m")
    too_late = msgspec.structs.replace(cancellation, offset=cancellation.offset + 2)
    assert await code_of(ask_for(mq._shell, too_late, CancelTimerReply)) == "timer-over"


async def test_a_late_copy_of_a_purge_spares_later_messages_and_timers(mq, name):
    await mq.topics.create(name, queues=True, keyless=True)

    async def publish():
        await mq.publish(name, b"")
        await mq.publish(name, b"", delay="1h", timer_id="a")

    await publish()
    await mq.groups.create("app", name)
    sent = await requests_of(mq, mq.queues.purge_all(name, group="app", delayed=True))
    await publish()
    for request in sent:
        await ask(mq._shell, request)
    stats = await mq.queues.stats(name, group="app")
    assert (stats.ready, stats.delayed) == (1, 1)


async def test_a_full_table_refuses_only_new_ids(mq, name, monkeypatch):
    await mq.topics.create(name)
    await mq.publish(name, b"", dedup_id="a")
    timer = await mq.publish(name, b"", delay="1h", timer_id="a")
    monkeypatch.setattr(dedup, "IDS_MAX", 1)
    assert await code_of(mq.publish(name, b"", dedup_id="b")) == "too-many-dedup-ids"
    assert (await mq.publish(name, b"", dedup_id="a")).duplicate
    assert (await mq.publish(name, b"")).offset == 1
    await timer.cancel()
    assert (await mq.timers.list(name)).total == 0


@pytest.mark.parametrize(
    "options",
    [
        {"dedup_id": ""},
        {"dedup_id": "x" * 257},
        {"dedup_id": "\ud800"},
        {"dedup_for": "1m"},
        {"dedup_id": "a", "dedup_for": "31d"},
        {"dedup_id": "a", "acks": "leader"},
        {"timer_id": "a"},
        {"timer_id": "x" * 55, "delay": 1},
        {"timer_id": "a", "dedup_id": "a", "delay": 1},
    ],
)
async def test_invalid_ids_fail_at_the_call(mq, options):
    assert await code_of(mq.publish("any", b"", **options)) == "invalid-argument"


async def test_a_schedule_publishes_until_it_is_deleted(mq, name):
    await mq.topics.create(name, queues=True, priorities=2)
    await mq.schedules.put("tick", name, b"v", cron="* * * * * *", key="k", headers={"h": b"1"}, priority=1)
    first = await mq.get(name, "k", wait="1m")
    second = await mq.get(name, "k", after=first.offset, wait="1m")
    assert (first.value, first.header("h"), first.header("corgi-schedule"), first.priority) == (b"v", b"1", b"tick", 1)
    assert int(second.header("corgi-scheduled-at")) == second.timestamp == first.timestamp + 1000
    assert "tick" in (await mq.trace(name, at=(0, 0)))[0].events[0].text
    assert (await mq.schedules.get("tick", name)).last is not None
    await mq.schedules.delete("tick")
    assert await mq.schedules.list(name) == []
    assert await code_of(mq.schedules.delete("tick")) == "unknown-schedule"


async def test_schedules_are_replaced_by_name_within_a_topic(mq, name):
    for topic in (name, f"{name}-2"):
        await mq.topics.create(topic, partitions=8)
        for key in "abcdef":  # the keys are in different Paxos groups
            await mq.schedules.put(name, topic, b"x" * 1000, cron="@yearly", zone="Europe/Oslo", key=key)
    (listed,) = await mq.schedules.list(name)
    assert (listed.key, listed.truncated, len((await mq.schedules.get(name, name)).value)) == (b"f", True, 1000)
    assert await code_of(mq.schedules.get(name)) == "invalid-argument"
    await mq.topics.delete(f"{name}-2")
    assert (await mq.schedules.get(name)).topic == name


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"cron": "61 * * * *"}, "invalid-argument"),
        ({"cron": "0 0 30 2 *"}, "invalid-argument"),
        ({"cron": ""}, "invalid-argument"),
        ({"cron": None}, "invalid-argument"),
        ({"zone": "../etc/passwd"}, "invalid-argument"),
        ({"zone": "Europe"}, "invalid-argument"),
        ({"missed": "never"}, "invalid-argument"),
        ({"key": b"k" * 70_000}, "record-too-large"),
    ],
)
async def test_an_invalid_schedule_fails_at_the_call(mq, options, code):
    await mq.topics.create("invalid-schedules", exist_ok=True)
    assert await code_of(mq.schedules.put("s", "invalid-schedules", b"", **{"cron": "@daily", **options})) == code


def test_the_limit_of_schedules_with_the_synchronous_client(servers, name, monkeypatch):
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name)
        mq.schedules.put("a", name, b"", cron="@yearly")
        monkeypatch.setattr(schedules, "SCHEDULES_MAX", 1)
        assert mq.schedules.put("a", name, b"new", cron="@yearly").value == b"new"
        with pytest.raises(corgi.CorgiError, match="too-many-schedules"):
            mq.schedules.put("b", name, b"", cron="@yearly")
