"""Settings, requests and records beyond Corgi's own limits."""

from functools import partial

import pytest

import corgi
from corgi.base.batches.batch import HEADER_BYTES
from corgi.base.limits import LARGE_BATCH_BYTES_MAX, MIB
from corgi.base.records import encode_batch, sign
from corgi.client.transport.requests import ask_for
from corgi.wire.messages import Produce, ProduceReply

LONG = "k" * 2 * MIB


@pytest.mark.parametrize(
    "call",
    [
        lambda mq: mq.jobs.list("mail", group="workers", key=LONG),
        lambda mq: mq.queues.describe("mail", LONG, group="workers"),
        lambda mq: mq.topics.alter("mail", **{"label.note": LONG}),
    ],
)
async def test_long_request_is_refused_and_keeps_the_connection(mq, call):
    await mq.topics.create("mail", kind="tasks")
    await mq.submit("mail", b"", key="ada")
    links = dict(mq._shell.core.routing.links)
    with pytest.raises(corgi.CorgiError, match="the limit is") as refusal:
        await call(mq)
    assert (refusal.value.code, refusal.value.in_doubt) == ("invalid-argument", False)
    assert mq._shell.core.routing.links == links


async def test_higher_batch_limit_is_lowered(mq, caplog):
    created = await mq.topics.create("created", max_batch_bytes=20 * MIB)
    await mq.topics.create("altered")
    altered = await mq.topics.alter("altered", max_batch_bytes=2**31 - 1)
    assert created.config["max_batch_bytes"] == altered.config["max_batch_bytes"] == str(LARGE_BATCH_BYTES_MAX)
    assert caplog.text.count("which is Corgi's limit") == 2
    with pytest.raises(corgi.CorgiError, match="Corgi's limit of 16 MiB"):
        await mq.publish("created", bytes(17 * MIB))


async def replay(mq):
    return [message async for message in mq.replay("plain")]


async def subscribe(mq, **group):
    async with mq.subscribe("plain", start="earliest", **group) as messages:
        return [message async for message in messages]


@pytest.mark.parametrize(
    "read", [replay, subscribe, partial(subscribe, group="one"), lambda mq: mq.run(print, "plain", group="two")]
)
async def test_reader_names_a_stored_batch_with_an_impossible_length(mq, read):
    topic = await mq.topics.create("plain")
    await mq.publish("plain", b"intact")
    batch = bytearray(encode_batch([(None, bytes(20), (), 1)]))
    batch[HEADER_BYTES + 5 : HEADER_BYTES + 15] = b"\x9c" + b"\xff" * 8 + b"\x01"  # the value has 2**63 - 50 bytes
    sign(batch)
    request = Produce(2, 5000, ((topic.id, 0, len(batch)),))
    await ask_for(mq._shell, request, ProduceReply, group=topic.partitions[0].group, payload=[batch])
    with pytest.raises(corgi.CorgiError, match=r"offset 1 of plain/0 .*corrupt-batch.* at offset 2"):
        await read(mq)
