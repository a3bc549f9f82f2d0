"""Which queues a Dramatiq worker consumes after its process has sent to them."""

from contextlib import contextmanager

import dramatiq
import pytest
from dramatiq.errors import QueueJoinTimeout

from corgi.contrib import jobs
from corgi.contrib.dramatiq import CorgiBroker
from waiting import PATIENCE_S

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]

PATIENCE_MS = int(PATIENCE_S * 1000)


@pytest.fixture
def shop(servers, name):
    """A broker with the actor ``check_out`` in the queue ``shop``."""
    broker = CorgiBroker(servers, middleware=[], prefix=name[-40:].strip("-"))
    dramatiq.actor(lambda: None, actor_name="check_out", queue_name="shop", broker=broker)
    yield broker
    jobs.close_clients()


@contextmanager
def running(broker):
    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=50)
    worker.start()
    try:
        yield worker
    finally:
        worker.stop(timeout=PATIENCE_MS)


def send(broker, queue_name, actor_name):
    broker.enqueue(dramatiq.Message(queue_name=queue_name, actor_name=actor_name, args=(), kwargs={}, options={}))


def test_sending_to_an_unknown_actor_adds_no_consumer(shop):
    send(shop, "mail", "notify")  # before the worker starts, as at import
    with running(shop) as worker:
        send(shop, "billing", "charge")
        assert worker.consumers.keys() == {"shop"}


def test_sending_to_a_known_actor_adds_a_consumer(shop):
    with running(shop) as worker:
        send(shop, "urgent", "check_out")
        assert worker.consumers.keys() == {"shop", "urgent"}
        shop.join("urgent", timeout=PATIENCE_MS)


def test_queue_is_consumed_once_its_actor_is_declared(shop):
    charges = []
    with running(shop):
        send(shop, "billing", "charge")
        shop.flush("billing")
        dramatiq.actor(lambda: charges.append(1), actor_name="charge", queue_name="billing", broker=shop).send()
        shop.join("billing", timeout=PATIENCE_MS)
    assert charges == [1]


def test_queue_of_another_service_is_listed_joined_and_flushed(shop):
    send(shop, "billing", "charge")
    with running(shop):
        assert shop.get_declared_queues() == {"shop", "billing"}
        with pytest.raises(QueueJoinTimeout):
            shop.join("billing", timeout=0)
        shop.flush_all()
        shop.join("billing", timeout=PATIENCE_MS)
