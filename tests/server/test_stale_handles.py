"""Handles that a client keeps while the topic behind them is replaced, and their offsets are used again (ADR 32)."""

import asyncio
import base64
import contextlib
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from founding_support import FixedCommandCluster

import corgi
from corgi import CorgiError, Verdict
from gateway.gateway_support import gateway_for, problem
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long
RECEIPT_FIELDS_0_4 = 9
every_change = pytest.mark.parametrize("change", ["recover", "move", "recreate"])


class Story:
    """A node with the empty topics `jobs` and `events`, and three ways in which they become empty again."""

    def __init__(self, cluster: FixedCommandCluster, folder: Path) -> None:
        self.cluster = cluster
        self.servers = cluster.native
        self._survivor = folder / "survivor"
        self._clients: list[corgi.Corgi] = []
        self.mq: corgi.Corgi

    async def connect(self) -> corgi.Corgi:
        self._clients.append(await corgi.connect(self.servers, request_timeout=PATIENCE_S))
        return self._clients[-1]

    async def begin(self) -> None:
        self.mq = await self.connect()
        await self._create()

    async def end(self) -> None:
        for mq in self._clients:
            await mq.close()

    async def keep_disk(self) -> None:
        """Copy the data folder. ``recover`` loses everything that follows."""
        self.cluster.down(1)
        shutil.rmtree(self._survivor, ignore_errors=True)
        shutil.copytree(self.cluster.node(1).folder, self._survivor)
        await self.cluster.up(1)

    async def recover(self) -> None:
        before = self.mq.incarnation
        self.cluster.down(1)
        self.cluster.wipe(1)
        code, _, messages = await self.cluster.recover(1, "--from", self._survivor, "--accept-loss")
        assert code == 0, messages
        await self.cluster.up(1)
        await eventually(lambda: all(mq.incarnation not in ("", before) for mq in self._clients))

    async def move(self) -> None:
        """Continue in another cluster with the same topic ids, as after a restore or the promotion of a mirror."""
        config = self.cluster.node(1).config
        self.cluster.down(1)
        self.cluster.wipe(1)
        config.write_text(config.read_text().replace(self.cluster.cluster_id, "ab" * 16))
        await self.cluster.up(1)
        await self.begin()

    async def recreate(self) -> None:
        for topic in ("jobs", "events"):
            await self.mq.topics.delete(topic)
        await self._create()

    async def expect(self, change: str) -> None:
        """Prepare for ``change``. Only a recovery needs a copy of the disk, which costs a restart."""
        if change == "recover":
            await self.keep_disk()

    async def change(self, name: str) -> None:
        await getattr(self, name)()

    async def _create(self) -> None:
        await self.mq.topics.create("jobs", partitions=1, queues=True, delays=True)
        await self.mq.topics.create("events", partitions=1)

    async def lease(self, value: bytes) -> str:
        """Publish a job, and return the receipt of its timed lease."""
        await self.mq.publish("jobs", value, key="k")
        [leased] = await self.mq.leases.receive("jobs", group="app", lease="1h", wait=PATIENCE_S)
        return leased.receipt

    async def next_job(self, group: str = "app") -> tuple[bytes, int, int]:
        """Return the value, the offset and the attempt of the next delivery, which must not have a backoff."""
        [leased] = await self.mq.leases.receive("jobs", group=group, wait=PATIENCE_S)
        return leased.message.value, leased.message.offset, leased.attempt

    async def events(self) -> list[bytes]:
        return [message.value async for message in self.mq.replay("events")]


@pytest.fixture
async def story(tmp_path: Path) -> AsyncIterator[Story]:
    async with FixedCommandCluster(tmp_path / "cluster", nodes=1, kafka_port=0) as cluster:
        story = Story(cluster, tmp_path)
        try:
            await story.begin()
            yield story
        finally:
            await story.end()


def as_of_0_4(receipt: str) -> str:
    fields = msgspec.msgpack.decode(base64.urlsafe_b64decode(receipt + "=="))
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(fields[:RECEIPT_FIELDS_0_4])).decode()


async def code_of(awaitable: Any) -> str:
    with pytest.raises(CorgiError) as raised:
        await awaitable
    return raised.value.code


# Receipts


@every_change
async def test_old_receipts_settle_nothing(story: Story, change: str) -> None:
    await story.expect(change)
    receipt = await story.lease(b"old")
    await story.change(change)
    await story.mq.publish("jobs", b"new", key="k")
    for text in (receipt, as_of_0_4(receipt)):
        await story.mq.leases.settle("jobs", [Verdict(text, "retry", "1h")])
        for verdict in (Verdict(text, "ack"), Verdict(text, "reject"), Verdict(text, "extend", "1h")):
            [error] = await story.mq.leases.settle("jobs", [verdict])
            assert error is not None
            assert error.code == ("invalid-argument" if change == "recreate" else "not-delivered")
    assert await story.next_job() == (b"new", 0, 1)


async def test_receipt_of_0_4_settles_its_lease_after_a_recovery(story: Story) -> None:
    receipt = as_of_0_4(await story.lease(b"old"))
    await story.keep_disk()
    await story.recover()
    await story.mq.publish("jobs", b"new", key="k")
    for _ in range(2):
        assert await story.mq.leases.settle("jobs", [Verdict(receipt, "ack")]) == [None]
    assert await story.next_job() == (b"new", 1, 1)


async def test_old_http_receipt_is_refused(story: Story) -> None:
    await story.keep_disk()
    await story.mq.publish("jobs", b"old", key="k")
    async with gateway_for(story.servers) as (_, http):
        received = await http.post("/v1/topics/jobs/receive", params={"group": "app", "lease": "1h"})
        [message] = received.raise_for_status().json()["messages"]
    await story.recover()
    await story.mq.publish("jobs", b"new", key="k")
    async with gateway_for(story.servers) as (_, http):
        refused = await http.post("/v1/topics/jobs/settle", json={"ack": [message["receipt"]]})
    assert problem(refused) == (409, "not-delivered")
    assert await story.next_job() == (b"new", 0, 1)


async def test_old_sqs_handle_deletes_nothing(story: Story) -> None:
    async def call(action: str, **fields: Any) -> Any:
        headers = {"x-amz-target": f"AmazonSQS.{action}", "content-type": "application/x-amz-json-1.0"}
        async with gateway_for(story.servers) as (running, http):
            body = {"QueueUrl": f"{running.url}/000000000000/jobs", **fields}
            return (await http.post("/", json=body, headers=headers)).raise_for_status().json()

    await story.mq.topics.alter("jobs", cleanup="settled", cleanup_groups="sqs")
    await story.keep_disk()
    await story.mq.publish("jobs", b"old", key="k")
    [held] = (await call("ReceiveMessage", VisibilityTimeout=3600, WaitTimeSeconds=20))["Messages"]
    await story.recover()
    await story.mq.publish("jobs", b"new", key="k")
    await call("DeleteMessage", ReceiptHandle=held["ReceiptHandle"])
    assert [one["Body"] for one in (await call("ReceiveMessage", WaitTimeSeconds=20)).get("Messages", [])] == ["new"]


# Messages in flight


@pytest.mark.parametrize("change", ["recover", "recreate"])
async def test_message_in_flight_cannot_be_acknowledged(story: Story, change: str) -> None:
    await story.expect(change)
    await story.mq.publish("jobs", b"old", key="k")
    async with story.mq.receiver("jobs", group="app") as receiver:
        [old] = await receiver.receive(timeout=PATIENCE_S)
        await story.change(change)
        await story.mq.publish("jobs", b"new", key="k")
        await eventually(lambda: not old.leased)
        assert await story.mq.leases.settle("jobs", [Verdict(old.receipt, "ack")]) != [None]
        await code_of(old.ack())
    assert await story.next_job() == (b"new", 0, 1)


async def test_group_member_commits_nothing_after_a_recovery(story: Story) -> None:
    await story.mq.publish("events", b"kept")
    async with story.mq.subscribe("events", group="app", start="earliest", commit_interval="1h") as subscription:
        messages = aiter(subscription)
        await anext(messages)
        await story.keep_disk()
        await story.mq.publish("events", b"old")
        while (await anext(messages)).value != b"old":
            pass
        await story.recover()
        await story.mq.publish("events", b"new")
        assert await code_of(anext(messages)) == "cluster-replaced"
    async with story.mq.subscribe("events", group="app", start="earliest") as subscription, asyncio.timeout(PATIENCE_S):
        async for message in subscription:
            if message.value == b"new":
                break


# Kafka consumers


@pytest.mark.parametrize("protocol", ["classic", "consumer", None])
async def test_kafka_consumer_skips_nothing_after_a_recovery(story: Story, protocol: str | None) -> None:
    """Without a protocol, it assigns the partition itself. Its position is past the end of the recovered partition."""
    settings = {"group.id": "app", "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    settings |= {"group.protocol": protocol or "classic", "reconnect.backoff.max.ms": 100, "log_level": 0}
    consumer = Consumer({"bootstrap.servers": story.cluster.kafka, **settings})
    partition = [TopicPartition("events", 0)]

    async def read_until(*last: bytes) -> bytes:
        async with asyncio.timeout(PATIENCE_S):
            while (message := await asyncio.to_thread(consumer.poll, 0.1)) is None or message.value() not in last:
                pass
        return message.value()

    try:
        consumer.subscribe(["events"]) if protocol else consumer.assign(partition)
        await story.mq.publish("events", b"kept")
        await read_until(b"kept")
        await story.keep_disk()
        story.cluster.down(1)  # the lost history gets more leader epochs than the recovered one
        await story.cluster.up(1)
        await story.mq.publish("events", b"old")
        await read_until(b"old")
        consumer.pause(partition)
        await story.recover()
        for value in (b"new", b"newer"):
            await story.mq.publish("events", value)
        if protocol:
            with contextlib.suppress(KafkaException):
                await asyncio.to_thread(consumer.commit, offsets=[TopicPartition("events", 0, 2)], asynchronous=False)
        consumer.resume(partition)
        assert await read_until(b"new", b"newer") == b"new"
    finally:
        await asyncio.to_thread(consumer.close)


# Timers and prepared messages


@every_change
async def test_old_timer_id_cancels_nothing(story: Story, change: str) -> None:
    await story.expect(change)
    old = await story.mq.publish("jobs", b"old", key="k", delay="1h")
    await story.change(change)
    new = await story.mq.publish("jobs", b"new", key="k", delay="1h")
    try:
        await story.mq.timers.cancel(old.id)
    except CorgiError as error:
        assert error.code == "timer-over"  # noqa: PT017 - the timer of a deleted topic may still be stored
    assert [timer.id for timer in (await story.mq.timers.list("jobs")).next] == [new.id]


@pytest.mark.parametrize("change", ["recover", "recreate"])
async def test_old_prepared_message_commits_nothing(story: Story, change: str) -> None:
    await story.expect(change)
    old = await story.mq.prepare("events", b"old", producer="shop")
    await story.change(change)
    await story.mq.prepare("events", b"new", producer="shop")
    assert await code_of(old.commit()) in ("unknown-transaction", "unknown-topic")
    assert await story.events() == []


# Producers and transactions


@pytest.mark.parametrize("change", ["recover", "recreate"])
async def test_producers_start_their_sequences_again(story: Story, change: str) -> None:
    async def publish(value: bytes) -> None:
        await story.mq.publish("events", value)
        for name in ("", "shop"):
            async with story.mq.atomic(name=name) as tx:
                tx.publish("events", value)

    await story.expect(change)
    await publish(b"old")
    await story.change(change)
    await publish(b"new")
    assert await story.events() == [b"new"] * 3


async def test_named_producer_does_not_share_its_epoch_with_a_successor(story: Story) -> None:
    """The old producer's epoch is lost, so the recovered cluster gives the same one to the next."""

    async def publish(mq: corgi.Corgi, topic: str, value: bytes) -> None:
        async with mq.atomic(name="shop") as tx:
            tx.publish(topic, value, key="k")

    await publish(await story.connect(), "jobs", b"first epoch")
    await story.keep_disk()
    await publish(story.mq, "jobs", b"second epoch")
    await story.recover()
    await publish(await story.connect(), "events", b"a")
    await publish(story.mq, "events", b"b")
    assert await story.events() == [b"a", b"b"]


async def test_fenced_kafka_producer_stays_fenced_after_a_recovery(story: Story) -> None:
    def commit(producer: Producer, value: bytes) -> None:
        producer.begin_transaction()
        producer.produce("events", value)
        producer.commit_transaction(PATIENCE_S)

    settings = {"transactional.id": "shop", "reconnect.backoff.max.ms": 100, "log_level": 0}
    settings |= {"bootstrap.servers": story.cluster.kafka}
    fenced, successor = Producer(settings), Producer(settings)
    for producer in (fenced, successor):
        await asyncio.to_thread(producer.init_transactions, PATIENCE_S)
    await story.keep_disk()
    await story.recover()
    await asyncio.to_thread(commit, successor, b"new")
    with pytest.raises(KafkaException, match="fenced"):
        await asyncio.to_thread(commit, fenced, b"old")
    assert await story.events() == [b"new"]


async def test_open_transaction_does_not_commit_its_old_offset(story: Story) -> None:
    async def process() -> None:
        async with story.mq.atomic() as tx:
            tx.checkpoint("app", "events", 0, 1)
            await story.recover()
            await story.mq.publish("events", b"new")

    await story.keep_disk()
    await story.mq.publish("events", b"old")
    assert await code_of(process()) == "cluster-replaced"


# Positions


@pytest.mark.parametrize(("change", "code"), [("recover", "cluster-replaced"), ("recreate", "unknown-topic")])
async def test_replay_does_not_continue_with_other_messages(story: Story, change: str, code: str) -> None:
    async def publish(value: bytes) -> None:
        for _ in range(5):
            await story.mq.publish("events", value * 600_000)

    await story.expect(change)
    await publish(b"o")
    messages = aiter(story.mq.replay("events"))
    await anext(messages)
    await story.change(change)
    await publish(b"n")

    async def rest() -> None:
        async for message in messages:
            assert message.value[:1] == b"o"

    assert await code_of(rest()) == code


@every_change
async def test_old_http_cursor_skips_nothing(story: Story, change: str) -> None:
    await story.expect(change)
    await story.mq.publish("events", b"old")
    async with gateway_for(story.servers) as (_, http):
        cursor = (await http.get("/v1/topics/events/messages")).raise_for_status().json()["cursor"]
    await story.change(change)
    await story.mq.publish("events", b"new")
    async with gateway_for(story.servers) as (_, http):
        refused = await http.get("/v1/topics/events/messages", params={"start": cursor})
        assert problem(refused)[1] == "offset-out-of-range"
        async with http.stream("GET", "/v1/topics/events/stream", headers={"last-event-id": cursor}) as stream:
            assert stream.is_error
            await stream.aread()
        assert problem(stream)[1] == "offset-out-of-range"


async def test_old_page_token_only_continues_the_list(story: Story) -> None:
    async with gateway_for(story.servers) as (_, http):
        first = (await http.get("/v1/topics", params={"limit": 1})).json()
        await story.recreate()
        rest = (await http.get("/v1/topics", params={"after": first["next"]})).json()
    assert [topic["name"] for topic in first["items"] + rest["items"]] == ["events", "jobs"]


async def test_plain_offset_names_another_message_after_a_recovery(story: Story) -> None:
    """The recovery guide documents this limit."""
    await story.keep_disk()
    old = await story.mq.publish("events", b"old")
    await story.recover()
    await story.mq.publish("events", b"new")
    assert [message.value async for message in story.mq.replay("events", start=old.offset)] == [b"new"]


async def test_http_cursor_of_0_4_stays_readable(story: Story) -> None:
    await story.mq.publish("events", b"old")
    async with gateway_for(story.servers) as (_, http):
        cursor = f"{(await story.mq.topics.describe('events')).id}-1"
        await story.mq.publish("events", b"new")
        page = (await http.get("/v1/topics/events/messages", params={"start": cursor})).json()
    assert [message["value"] for message in page["messages"]] == ["new"]
