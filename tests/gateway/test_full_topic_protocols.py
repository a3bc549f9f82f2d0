"""A full topic's error in the HTTP API, the SQS API and the Kafka protocol."""

from collections.abc import Iterator

import httpx
import pytest
from confluent_kafka import KafkaError, Producer
from gateway_support import problem
from sqs_support import Queue, Site, bodies, code_of, threaded_site

from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with threaded_site(kafka=True) as running:
        yield running


@pytest.fixture(scope="module")
def impatient(site: Site) -> str:
    """The URL of a gateway that retries only briefly."""
    return site.gateway(timeout_s=0.5).url


def fill(site: Site, topic: str) -> None:
    site.run(site.mq.topics.create(topic, partitions=1, max_bytes=1))
    site.run(site.mq.publish(topic, b"first"))


def test_http_answers_503_with_retry_after(site: Site, impatient: str) -> None:
    def refusal() -> httpx.Response | None:
        response = http.post("/v1/topics/http/messages", content=b"late")
        return response if "is full" in response.text else None  # a slow machine may time out before the refusal

    fill(site, "http")
    with httpx.Client(base_url=impatient, timeout=PATIENCE_S, trust_env=False, verify=False) as http:
        response = eventually_sync(refusal)
    assert problem(response) == (503, "topic-full")
    assert response.headers["retry-after"] == "1"


@pytest.mark.parametrize("fifo", [False, True])
def test_sqs_queue_is_unavailable_until_its_messages_are_deleted(site: Site, impatient: str, fifo: bool) -> None:
    queue = site.queue(fifo=fifo)
    group = "group" if fifo else None
    site.run(site.mq.topics.alter(queue.name, max_bytes=1))
    queue.send("first", group)
    assert code_of(Queue(site.client(impatient), queue.url).send, body="late", group=group) == "ServiceUnavailable"
    queue.delete(*queue.expect(1))
    queue.send("next", group)
    assert bodies(queue.expect(1)) in (["next"], ["late"])  # a slow machine may leave the outcome unknown


def test_kafka_producer_retries_in_order_while_other_topics_continue(site: Site) -> None:
    def delivered(error: KafkaError | None, message) -> None:
        results.append((error, message.topic(), message.offset(), message.value()))

    def has_results(count: int) -> bool:
        producer.poll(0.01)
        return len(results) >= count

    def refusals() -> int:
        return site.run(site.mq.status())[0].counters.get("topic_full_refusals", 0)

    results: list[tuple] = []
    fill(site, "kafka")
    site.run(site.mq.topics.create("other", partitions=1))
    options = {"enable.idempotence": True, "batch.num.messages": 1, "retry.backoff.ms": 10}
    producer = Producer({"bootstrap.servers": site.broker.kafka_servers, **options})
    earlier = refusals()  # the other tests share this node
    for number in range(1, 9):
        producer.produce("kafka", b"%d" % number, on_delivery=delivered)
    eventually_sync(lambda: refusals() > earlier)
    producer.produce("other", b"other", on_delivery=delivered)
    eventually_sync(lambda: has_results(1))
    assert results.pop() == (None, "other", 0, b"other")
    site.run(site.mq.topics.alter("kafka", max_bytes=None))
    eventually_sync(lambda: has_results(8))
    assert results == [(None, "kafka", number, b"%d" % number) for number in range(1, 9)]
