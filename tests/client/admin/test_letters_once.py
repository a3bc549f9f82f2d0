"""Dead letters are written, replayed and retried once, also if that takes two writes and is interrupted."""

import asyncio
import contextlib

import pytest
from steering_support import G, fail_over

from corgi import Verdict
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.client.consume.partitions.partition_source import PartitionSource
from corgi.client.publish.atomic import Atomic
from corgi.client.transport.requests import route_of
from waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]


async def topics_apart(mq, topic, **settings):
    """Create a topic with one message, and its dead-letter topic in another Paxos group. Return the latter's name."""
    dead = f"{topic}.dead.g"
    await mq.topics.create(dead, partitions=1, queues="redrive_topic" in settings)
    for number in range(20):
        await mq.topics.create(anchor := f"anchor-{number}", partitions=1)
        if (await route_of(mq._shell, anchor)).groups != (await route_of(mq._shell, dead)).groups:
            break
    await mq.topics.create(topic, partitions=1, colocate_with=anchor, **settings)
    assert (await route_of(mq._shell, topic)).groups != (await route_of(mq._shell, dead)).groups
    await mq.publish(topic, b"job", key="a")
    return dead


async def count(mq, topic):
    return len([message async for message in mq.replay(topic)])


async def reject(mq, topic):
    [leased] = await mq.leases.receive(topic, lease="1h", wait="5s", **G)
    assert await mq.leases.settle(topic, [Verdict(leased.receipt, "reject")]) == [None]


async def reject_in_a_handler(mq, topic):
    stop = asyncio.Event()

    async def handle(message):
        message.reject()
        stop.set()

    await mq.run(handle, topic, start="earliest", stop=stop, **G)


@contextlib.contextmanager
def interrupted_before_the_commit(monkeypatch):
    def interrupt(*_, **__):
        raise InterruptedError

    with monkeypatch.context() as patch:
        patch.setattr(Atomic, "checkpoint", interrupt)
        with pytest.raises(InterruptedError):
            yield


async def test_leader_that_dies_between_the_writes_leaves_one_letter(mq, name, virtual_cluster, monkeypatch):
    dead = await topics_apart(mq, name, queues=True)
    copied = []
    with monkeypatch.context() as patch:
        patch.setattr(DeadLetters, "_settle", lambda *_: copied.append(True))
        rejection = asyncio.create_task(reject(mq, name))
        await eventually(lambda: copied)
    await fail_over(virtual_cluster, mq, name)
    await rejection
    assert await count(mq, dead) == 1


@pytest.mark.parametrize("redrive", [False, True])
async def test_reopened_message_that_fails_again_has_a_new_letter(mq, name, redrive):
    settings = (
        {"redrive_topic": f"{name}.dead.g", "redrive_attempts": 5, "cleanup": "settled", "cleanup_groups": "g"}
        if redrive
        else {}
    )
    dead = await topics_apart(mq, name, queues=True, **settings)
    await reject(mq, name)
    await mq.queues.reopen(name, 0, [0], **G)
    await reject(mq, name)
    assert await count(mq, dead) == 2


async def test_message_that_fails_again_after_its_group_was_deleted_has_a_new_letter(mq, name):
    dead = await topics_apart(mq, name, queues=True)
    await reject(mq, name)
    await mq.dead_letters(name, **G).drop()
    await mq.groups.delete("g")
    await reject(mq, name)
    assert await count(mq, dead) == 2


async def test_worker_that_dies_between_the_writes_leaves_one_letter(mq, name, monkeypatch):
    dead = await topics_apart(mq, name)

    async def lose_the_commit(*_):
        pass

    with monkeypatch.context() as patch:
        patch.setattr(PartitionSource, "commit", lose_the_commit)
        await reject_in_a_handler(mq, name)
    await reject_in_a_handler(mq, name)
    assert await count(mq, dead) == 1

    await mq.dead_letters(name, **G).drop()
    await mq.groups.reset("g", name, "earliest")
    await reject_in_a_handler(mq, name)
    assert await count(mq, dead) == 2, "a resolved letter does not stand for a later failure"


async def test_interrupted_replay_publishes_once(mq, name, virtual_cluster, monkeypatch):
    await topics_apart(mq, name, queues=True)
    await reject(mq, name)
    letters = mq.dead_letters(name, **G)
    with interrupted_before_the_commit(monkeypatch):
        await letters.replay()
    await fail_over(virtual_cluster, mq, name)
    assert await letters.replay() == (1, 0)
    assert await count(mq, name) == 2


async def test_interrupted_retry_delivers_once(mq, name, virtual_cluster, monkeypatch):
    await topics_apart(mq, name, queues=True)
    await reject(mq, name)
    letters = mq.dead_letters(name, **G)
    with interrupted_before_the_commit(monkeypatch):
        await letters.retry()
    [leased] = await mq.leases.receive(name, wait="5s", **G)
    await mq.leases.settle(name, [Verdict(leased.receipt, "ack")])
    await fail_over(virtual_cluster, mq, name)
    assert await letters.retry() == (1, 0)
    assert await mq.leases.receive(name, wait="5s", **G) == []
