"""Celery and Dramatiq enqueue from the caller's thread, and continue in the client's thread after a failure."""

import dramatiq
import pytest
from celery import Celery
from tests.client.direct_path import count_direct, warm_up

import corgi
import corgi.contrib.celery
from corgi.client.transport import direct_lines
from corgi.client.transport.direct_line import DirectLine
from corgi.contrib import jobs
from corgi.contrib.dramatiq import CorgiBroker
from process_cluster import ProcessCluster
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("cluster"), nodes=1, groups=1) as cluster:
        yield cluster.nodes[0].native


class Queue:
    def __init__(self, mq, topic, enqueue, direct):
        self.mq = mq
        self.topic = topic
        self.enqueue = enqueue
        self.direct = direct
        self.sent = warm_up(enqueue, direct)

    def stored(self):
        return sum(self.mq.topics.offsets(self.topic).values())


@pytest.fixture(params=["celery", "dramatiq"])
def queue(request, servers, monkeypatch):
    monkeypatch.setattr(direct_lines, "WAIT_SHARE", 4)
    name = request.node.name.replace("[", "-").rstrip("]")
    direct = count_direct(monkeypatch)
    with corgi.connect_sync(servers) as mq, Celery(broker=f"corgi://{servers}", set_as_current=False) as app:
        broker = CorgiBroker(servers, middleware=[], publish_timeout=PATIENCE_S)
        enqueue = {
            "celery": lambda: app.send_task("add", queue=name),
            "dramatiq": lambda: broker.enqueue(dramatiq.Message(name, "add", (), {}, {})),
        }[request.param]
        yield Queue(mq, f"{request.param}.{name}", enqueue, direct)
    jobs.close_clients()


def test_most_enqueues_need_no_other_thread(queue, monkeypatch):
    waits = []
    wait_for = jobs.ProcessClient.wait_for
    monkeypatch.setattr(jobs.ProcessClient, "wait_for", lambda *a, **k: waits.append(1) or wait_for(*a, **k))
    for _ in range(100):
        queue.enqueue()
    assert len(waits) <= 25  # one or two for each change of the partition
    assert queue.stored() == queue.sent + 100


def test_lost_answer_stores_the_task_once(queue, monkeypatch):
    exchange = DirectLine.exchange

    def lose_answer(line, *arguments):
        exchange(line, *arguments)
        line.retire()
        return corgi.CorgiError("outcome-unknown")

    monkeypatch.setattr(DirectLine, "exchange", lose_answer)
    while not queue.direct:
        queue.enqueue()
        queue.sent += 1
    assert queue.stored() == queue.sent


def test_deleted_queue_is_created_again(queue):
    queue.mq.topics.delete(queue.topic)
    queue.enqueue()
    assert queue.stored() == 1
