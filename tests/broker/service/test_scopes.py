"""Scopes: who owns a callback, the backoff, and the work on one topic."""

import asyncio

import pytest

from corgi.base.cluster.command import CommandKind
from corgi.broker.delays import release, scheduler
from corgi.broker.service.new_producers import LOG_TIME
from corgi.broker.service.scopes import BACKOFF_MAX_S, NODE, RECOVERED_S, Kind, Scope, Subject
from corgi.broker.topics import retention
from corgi.lab.sim.injected import InjectedError
from injection import Session, connect, findings, node_of, raise_injected, set_aside, topic_in
from waiting import eventually

pytestmark = pytest.mark.long


SUBJECT = Subject(Kind.SERVICE, "Example")


def failing_steps():
    for _ in range(100):
        yield
    raise InjectedError


def read_from_disk(node):
    node.values.tail.drop(0)
    assert node.values.read(0, 1, raise_injected) is None


CALLBACKS = {
    "outcome": lambda node: node.submit(0, CommandKind.BARRIER, b"", raise_injected, timeout_s=1),
    "refusal": lambda node: node.submit(0, CommandKind.TICK, b"", raise_injected, timeout_s=1, fence=1),
    "later": lambda node: node.later(raise_injected),
    "step": lambda node: node.steps.run(failing_steps()),
    "read": read_from_disk,
    "barrier": lambda node: node.services.answers.confirm(0, 1, raise_injected),
    "query": lambda node: node.services.queries.ask(None, LOG_TIME, {0: None}, 1, raise_injected),
    "store": lambda node: node.object_stores.at("").get("name", None, raise_injected),
}


@pytest.mark.parametrize("register", CALLBACKS.values(), ids=CALLBACKS)
async def test_callback_fails_in_the_scope_that_registered_it(virtual_cluster, register):
    node, session, discarded = node_of(virtual_cluster, 1), Session(), []
    node.scopes.call_as((Scope(node.scopes, SUBJECT, discard=discarded.append), session), register, node)
    assert not discarded
    await eventually(lambda: discarded)
    assert set_aside(node) == [("service", "service Example")]
    assert session.closed
    assert node.scopes.current is NODE


async def test_backoff_doubles_and_traceback_is_logged_once(virtual_cluster):
    node, restarts, logged = node_of(virtual_cluster, 1), [], []
    node.scopes.log_traceback = lambda subject, _: logged.append(subject)

    def restart():
        restarts.append(virtual_cluster.now)
        if len(restarts) < 7:
            raise InjectedError

    began = virtual_cluster.now
    Scope(node.scopes, SUBJECT, restart=restart).run(raise_injected)
    await eventually(lambda: len(restarts) == 7)
    pauses = [round(after - before) for before, after in zip([began, *restarts], restarts, strict=False)]
    assert pauses == [1, 2, 4, 8, 16, BACKOFF_MAX_S, BACKOFF_MAX_S]
    assert logged == ["service Example"]
    await asyncio.sleep(RECOVERED_S + 1)
    assert set_aside(node) == []


async def test_exception_in_consensus_is_not_contained(virtual_cluster):
    node = node_of(virtual_cluster, 1)
    node.scopes.admit = lambda _: None
    with pytest.raises(AttributeError):
        Scope(node.scopes, SUBJECT).run(node.groups[0].replica.on_commit, 2, None)


async def test_exception_that_was_not_injected_is_raised(virtual_cluster):
    with pytest.raises(KeyError):
        Scope(node_of(virtual_cluster, 1).scopes, SUBJECT).run({}.pop, "key")


async def values_of(mq, topic):
    return [message.value async for message in mq.replay(topic)]


async def test_failing_schedule_stops_no_other(virtual_cluster):
    mq, node, times = await connect(virtual_cluster), node_of(virtual_cluster, 1), scheduler._times
    await mq.topics.create("reports", partitions=1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(scheduler, "_times", lambda one, now: raise_injected() if one.name == "bad" else times(one, now))
        for name in ("bad", "good"):
            await mq.schedules.put(name, "reports", name.encode(), cron="* * * * * *")
        await asyncio.sleep(5.5)
        published = await values_of(mq, "reports")
        assert set(published) == {b"good"}
        assert len(published) >= 5
        assert set_aside(node) == [("topic", "schedule 'bad' of topic reports")]
        assert await findings(mq) == {"topic-work-failing"}
    await asyncio.sleep(5)
    assert b"bad" in await values_of(mq, "reports")


async def test_failing_timer_holds_back_only_its_topic(virtual_cluster):
    mq, add = await connect(virtual_cluster), release.Batches.add
    bad, good = [await topic_in(mq, virtual_cluster, 0, delays=True) for _ in range(2)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            release.Batches, "add", lambda *given: raise_injected() if b"poison" in bytes(given[3]) else add(*given)
        )
        for topic, value in [(good, b"1"), (bad, b"poison"), (bad, b"next"), (good, b"2")]:
            await mq.publish(topic, value, delay=0.5)
        await asyncio.sleep(2)
        assert (await values_of(mq, good), await values_of(mq, bad)) == ([b"1", b"2"], [])
    await asyncio.sleep(5)
    assert (await values_of(mq, good), await values_of(mq, bad)) == ([b"1", b"2"], [b"poison", b"next"])


async def test_failing_retention_holds_back_only_its_partition(virtual_cluster, monkeypatch):
    mq, node, due = await connect(virtual_cluster), node_of(virtual_cluster, 1), retention.due
    bad, good = [await topic_in(mq, virtual_cluster, 0, retention_bytes=1) for _ in range(2)]
    bad_id = node.meta.topics.by_name[bad].topic
    monkeypatch.setattr(
        retention, "due", lambda log, *rest: raise_injected() if log.topic == bad_id else due(log, *rest)
    )
    for topic in (bad, good) * 3:
        await mq.publish(topic, b"message")
    await asyncio.sleep(2 * node.options.retention_interval_s + 1)
    assert len(await values_of(mq, good)) < len(await values_of(mq, bad)) == 3
    assert set_aside(node) == [("topic", f"retention of topic {bad}, partition 0")]
