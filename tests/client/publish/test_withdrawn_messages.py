"""A message that times out before it is in doubt leaves its batch, and its neighbours are stored as usual (ADR 81)."""

import asyncio
import copy
import pickle

import pytest

import corgi
from corgi.base.errors import CorgiError, write_error
from corgi.broker.paxos_groups import proposals


async def error_of(call):
    with pytest.raises(CorgiError) as caught:
        await call
    return caught.value


async def stored(mq):
    return {message.value: message.offset async for message in mq.replay("t")}


def unreachable(cluster, _patch):
    cluster.cut_off(1)


def overloaded(_cluster, patch):
    patch.setattr(proposals, "PENDING_BYTES_MAX", 0)


@pytest.mark.parametrize("outage", [unreachable, overloaded])
@pytest.mark.parametrize("compression", ["none", "gzip"])
@pytest.mark.parametrize("acks", ["quorum", "leader"])
async def test_neighbours_in_a_batch_keep_their_order_and_offsets(virtual_cluster, outage, compression, acks):
    mq = await corgi.connect(virtual_cluster.servers, compression=compression)
    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"first")
    timeouts = {b"a": None, b"b": 1, b"c": 20, b"d": 2, b"e": 1, b"f": None}
    with pytest.MonkeyPatch.context() as patch:
        outage(virtual_cluster, patch)
        await asyncio.sleep(0.1)
        calls = {
            value * 100: asyncio.create_task(mq.publish("t", value * 100, timeout=timeout, acks=acks))
            for value, timeout in timeouts.items()
        }
        await asyncio.sleep(0.5)
        calls[b"later"] = asyncio.create_task(mq.publish("t", b"later", acks=acks))
        for value in (b"b", b"d", b"e"):
            assert not (await error_of(calls.pop(value * 100))).in_doubt
    virtual_cluster.heal()
    offsets = {value: (await call).offset for value, call in calls.items()}
    await mq.publish("t", b"last")
    found = await stored(mq)
    assert set(found) == {b"first", *offsets, b"last"}
    if acks == "quorum":
        assert list(found) == [b"first", *offsets, b"last"]
        assert offsets.items() <= found.items()


async def test_dropped_batch_does_not_fail_the_next_one(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers, publish_timeout=2)
    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"first")
    with pytest.MonkeyPatch.context() as patch:
        overloaded(virtual_cluster, patch)
        refused = mq.publish_nowait("t", b"refused")
        await asyncio.sleep(1.5)
        following = mq.publish_nowait("t", b"following")
        error = await error_of(refused)
    assert (error.code, error.in_doubt) == ("overloaded", False)
    assert (await following).offset == 1
    assert await stored(mq) == {b"first": 0, b"following": 1}


async def test_full_topic_does_not_store_a_refused_message_later(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("t", partitions=1, max_bytes=2**20)
    outcome = await error_of(fill(mq))
    assert (outcome.code, outcome.in_doubt) == ("topic-full", False)
    [end] = (await mq.topics.offsets("t")).values()
    await mq.topics.trim("t", {0: end})
    await asyncio.sleep(10)
    assert (await mq.publish("t", b"next")).offset == end


async def fill(mq):
    for _ in range(20):
        await mq.publish("t", bytes(300_000), timeout=1)
        await asyncio.sleep(1)


@pytest.mark.parametrize(("code", "in_doubt"), [("timeout", False), ("timeout", True), ("cluster-replaced", True)])
@pytest.mark.parametrize("duplicate", [CorgiError.copy, copy.copy, lambda error: pickle.loads(pickle.dumps(error))])  # noqa: S301
def test_copy_of_an_error_is_as_doubtful(code, in_doubt, duplicate):
    assert duplicate(CorgiError(code, in_doubt=in_doubt)).in_doubt is in_doubt


@pytest.mark.parametrize(
    ("last", "reported"),
    [("unreachable", "timeout"), ("disk-full", "timeout"), ("closed", "outcome-unknown"), ("no-quorum", "no-quorum")],
)
def test_write_in_doubt_reports_no_refusal(last, reported):
    error = write_error(CorgiError(last), in_doubt=True)
    assert (error.code, error.in_doubt, error.retryable) == (reported, True, CorgiError(last).retryable)
    refusal = write_error(CorgiError(last), in_doubt=False)
    assert (refusal.code, refusal.in_doubt) == (last, False)
