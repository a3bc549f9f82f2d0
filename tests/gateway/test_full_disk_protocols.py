"""Kafka, HTTP and SQS consumers work and settle on full disks. One full cluster serves all tests."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from typing import Any, NamedTuple

import httpx
import pytest
from confluent_kafka import AcknowledgeType, Consumer, KafkaError, Producer, ShareConsumer, TopicPartition
from gateway_support import problem
from sqs_support import Queue, bodies, redrive_to, sqs_client

import corgi
from corgi.gateway.options import GatewayOptions
from corgi.gateway.serving import serve
from full_processes import FullCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

JOBS = [b"good", b"poison"]


class Full(NamedTuple):
    kafka: dict[str, str]
    mq: corgi.sync.Corgi
    url: str
    queue: Queue
    dead: Queue


@contextlib.contextmanager
def gateway(servers: str) -> Iterator[str]:
    loop = asyncio.new_event_loop()
    serving = serve(GatewayOptions(servers=servers, timeout_s=3.0))
    url = loop.run_until_complete(serving.__aenter__()).url
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield url
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(serving.__aexit__(None, None, None))
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()


@pytest.fixture(scope="module")
def full(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Full]:
    with (
        FullCluster(tmp_path_factory.mktemp("full"), kafka_port=0) as cluster,
        corgi.connect_sync(cluster.native) as mq,
        gateway(cluster.native) as url,
        contextlib.closing(sqs_client(url, attempts=3)) as sqs,
    ):
        mq.topics.create("events", partitions=1)
        mq.topics.create("output", partitions=1)
        mq.topics.create("jobs", partitions=1, queues=True, keyless=True)
        mq.topics.create("calls", partitions=1, queues=True, keyless=True, results="1h")
        dead = Queue.create(sqs)
        queue = Queue.create(sqs, RedrivePolicy=redrive_to(dead))
        for job in JOBS:
            mq.publish("events", job)
            mq.publish("jobs", job)
            queue.send(job.decode())
        mq.submit("calls", b"call")
        cluster.fill()
        yield Full({"bootstrap.servers": cluster.kafka}, mq, url, queue, dead)


def values(full: Full, topic: str) -> list[bytes | None]:
    return [message.value for message in full.mq.replay(topic)]


def is_drained(full: Full, group: str) -> bool:
    return full.mq.groups.describe(group).lag == 0


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_kafka_consumer_commits(full: Full, protocol: str) -> None:
    settings = {"group.id": protocol, "group.protocol": protocol, "auto.offset.reset": "earliest"}
    with contextlib.closing(Consumer(full.kafka | settings)) as consumer:
        consumer.subscribe(["events"])
        assert [message.value() for message in consumer.consume(2, PATIENCE_S)] == JOBS
        consumer.commit(asynchronous=False)
    assert is_drained(full, protocol)


def test_kafka_transaction_commits_offsets_but_stores_no_messages(full: Full) -> None:
    errors: list[Any] = []
    producer = Producer(full.kafka | {"transactional.id": "copier", "message.timeout.ms": 1000})
    producer.init_transactions(PATIENCE_S)
    producer.begin_transaction()
    producer.produce("output", b"new", on_delivery=lambda error, _: errors.append(error))
    producer.flush(PATIENCE_S)
    assert [error.code() for error in errors] == [KafkaError._MSG_TIMED_OUT]
    producer.abort_transaction(PATIENCE_S)
    with contextlib.closing(Consumer(full.kafka | {"group.id": "copier"})) as consumer:
        producer.begin_transaction()
        offsets = [TopicPartition("events", 0, len(JOBS))]
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), PATIENCE_S)
        producer.commit_transaction(PATIENCE_S)
        assert consumer.committed([TopicPartition("events", 0)], PATIENCE_S)[0].offset == len(JOBS)
    assert values(full, "output") == []


def test_share_consumer_accepts_and_rejects(full: Full) -> None:
    def work() -> bool:
        for message in consumer.poll(0.1):
            seen.append(message.value())
            consumer.acknowledge(message, AcknowledgeType.REJECT if seen[-1] == b"poison" else AcknowledgeType.ACCEPT)
        return len(seen) >= len(JOBS)

    seen: list[bytes] = []
    settings = {"group.id": "share", "share.acknowledgement.mode": "explicit"}
    with contextlib.closing(ShareConsumer(full.kafka | settings)) as consumer:
        consumer.subscribe(["jobs"])
        eventually_sync(work)
        consumer.commit_sync()
    eventually_sync(lambda: is_drained(full, "share"))
    assert values(full, "jobs.dead.share") == [b"poison"]


def test_http_consumer_settles_with_a_result_and_a_dead_letter(full: Full) -> None:
    def receive(topic: str, group: str) -> str:
        response = http.post(f"{topic}/receive", params={"group": group, "limit": 1, "wait": "20s"})
        return response.json()["messages"][0]["receipt"]

    with httpx.Client(base_url=f"{full.url}/v1/topics/", timeout=PATIENCE_S, trust_env=False) as http:
        verdicts = {"ack": [receive("jobs", "http")], "reject": [{"receipt": receive("jobs", "http")}]}
        assert http.post("jobs/settle", json=verdicts).json()["settled"] == 2
        stored = http.post("calls/results", params={"receipt": receive("calls", "workers")}, content=b"answer")
        assert stored.is_success, stored.text
        assert problem(http.post("events/messages", content=b"new")) == (507, "disk-full")
    assert values(full, "jobs.dead.http") == [b"poison"]
    assert b"answer" in values(full, "calls.results")


def test_sqs_consumer_deletes_and_redrives(full: Full) -> None:
    def redriven() -> list[dict[str, Any]]:
        assert full.queue.receive() == []
        return full.dead.receive()

    good, poison = sorted(full.queue.expect(2), key=lambda message: message["Body"])
    full.queue.delete(good)
    full.queue.change_message_visibility(ReceiptHandle=poison["ReceiptHandle"], VisibilityTimeout=0)
    assert bodies(eventually_sync(redriven)) == ["poison"]
    assert full.queue.counts() == (0, 0, 0)
