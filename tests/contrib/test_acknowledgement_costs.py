"""The acknowledgements of a blocking worker share thread switches and requests, and none is left behind."""

import dramatiq
import pytest

import corgi
from corgi.client.core.client import Client
from corgi.contrib import jobs
from corgi.contrib.dramatiq import CorgiBroker
from corgi.contrib.jobs import settlements
from corgi.contrib.jobs.options import WorkerOptions
from corgi.contrib.jobs.workers import BlockingSource, current_task
from corgi.wire.queue_messages import SettleMessages
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]
PREFETCH = 16


@pytest.fixture
def requests(monkeypatch):
    """The number of acknowledgements in each request. None is sent because of its age."""
    sizes, ask = [], Client.ask

    def request(core, message, *arguments, **options):
        if isinstance(message, SettleMessages):
            sizes.append(len(message.done))
        return ask(core, message, *arguments, **options)

    monkeypatch.setattr(Client, "ask", request)
    monkeypatch.setattr(settlements.Settlements, "_linger", lambda *_: None)
    return sizes


@pytest.fixture
def source(servers, name):
    source = BlockingSource(jobs.client_for(servers), [name], PREFETCH, WorkerOptions())
    assert source.ready(PATIENCE_S)
    yield source
    source.close()
    jobs.close_clients()


def started(source, servers, topic, count, key=None):
    with corgi.connect_sync(servers) as mq:
        mq.publish_many(topic, [(key, b"")] * count)
    messages = [source.receive(1, PATIENCE_S)[0] for _ in range(count)]
    assert all(map(source.start, messages))
    return messages


def test_half_of_the_prefetch_shares_a_request(source, servers, name, requests):
    for message in started(source, servers, name, PREFETCH // 2):
        source.acknowledge(message, is_busy=True)
    eventually_sync(lambda: requests)
    assert requests == [PREFETCH // 2]


def test_task_with_a_key_is_acknowledged_at_once(source, servers, name, requests):
    source.acknowledge(*started(source, servers, name, 1, b"key"), is_busy=True)
    eventually_sync(lambda: requests == [1])


def test_dramatiq_waits_only_while_it_holds_other_tasks(servers, name, requests):
    broker = CorgiBroker(servers, prefix=name[-40:], middleware=[])
    for _ in range(3):
        broker.enqueue(dramatiq.Message("default", "actor", (), {}, {}))
    consumer = broker.consume("default", PREFETCH)
    try:
        for delivery in [next(consumer) for _ in range(3)]:
            broker.emit_before("process_message", delivery)
            consumer.ack(delivery)
        eventually_sync(lambda: requests)
        assert requests == [3]
    finally:
        current_task.set(None)
        consumer.close()
        jobs.close_clients()


def test_closing_stores_the_waiting_acknowledgements(source, servers, name, requests):
    for message in started(source, servers, name, 3):
        source.acknowledge(message, is_busy=True)
    source.close()
    with corgi.connect_sync(servers) as mq:
        stats = mq.queues.stats(name, group=jobs.GROUP)
    assert (requests, stats.ready, stats.running) == ([3], 0, 0)
