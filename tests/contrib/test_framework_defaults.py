"""What Celery and Dramatiq do without options: context variables, unroutable tasks, and the limits of waits."""

import subprocess
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from queue import SimpleQueue

import celery_tasks
import dramatiq
import pytest
from celery_support import Node, worker
from dramatiq.errors import QueueJoinTimeout
from dramatiq.results.errors import ResultTimeout
from kombu import Exchange
from kombu.exceptions import KombuError, OperationalError

from corgi.contrib import jobs
from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker
from waiting import PATIENCE_S

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]

ACKNOWLEDGE_UNDER_GEVENT = """
from gevent import monkey
monkey.patch_all()
import sys, corgi

with corgi.connect_sync(sys.argv[1], request_timeout=3600) as mq:
    mq.topics.create("jobs", queues=True)
    for key in "ab":
        mq.publish("jobs", b"job", key=key)
    with mq.receiver("jobs", group="workers", session_timeout=3600) as receiver:
        receiver.receive()[0].ack().result()
        [second] = receiver.receive()
        print("stored", flush=True)
        input()
        try:
            second.ack().result(0.1)
        except corgi.CorgiError as error:
            print(error.code, flush=True)
"""


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path / "node")
    try:
        yield node
        jobs.close_clients()
    finally:
        node.close()


@pytest.fixture
def broker(node: Node) -> Iterator[CorgiBroker]:
    broker = CorgiBroker(node.servers, middleware=[])
    broker.declare_queue("default")
    running = dramatiq.Worker(broker, worker_threads=1, worker_timeout=50)
    running.start()
    yield broker
    running.stop()


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_celery_task_sees_no_context_variable_of_another(node: Node, pool: str) -> None:
    with celery_tasks.create(f"corgi://{node.servers}") as app, worker(app, pool, 1):
        assert [app.tasks["use_account"].delay(name).get(PATIENCE_S) for name in ("ada", "bob")] == ["nobody"] * 2


def test_actor_sees_no_context_variable_of_another(broker: CorgiBroker) -> None:
    account, seen = ContextVar("account", default="nobody"), SimpleQueue()

    @dramatiq.actor(broker=broker)
    def use_account(name: str) -> None:
        seen.put(account.get())
        account.set(name)

    for name in ("ada", "bob"):
        use_account.send(name)
        assert seen.get(timeout=PATIENCE_S) == "nobody"


def test_celery_task_without_a_queue_is_refused(node: Node) -> None:
    with celery_tasks.create(f"corgi://{node.servers}") as app, pytest.raises(KombuError, match="no queue is bound"):
        app.tasks["echo"].apply_async([1], exchange=Exchange("shop", "topic"), routing_key="nowhere")


def test_queue_of_an_operator_is_purged_before_its_first_worker(node: Node) -> None:
    jobs.client_for(node.servers).call(lambda mq: mq.topics.create("celery.celery", queues=True, keyless=True))
    with celery_tasks.create(f"corgi://{node.servers}") as app:
        app.send_task("unwanted")
        assert app.control.purge() == 1


@pytest.mark.parametrize("outage", ["stalled", "down"])
def test_ping_gives_up_in_an_outage(node: Node, outage: str) -> None:
    with celery_tasks.create(f"corgi://{node.servers}") as app:
        app.send_task("connects")
        with getattr(node, outage)(), pytest.raises(OperationalError):
            app.control.ping(timeout=0.1)


@pytest.mark.parametrize("wait", ["get_result", "join"])
def test_wait_in_an_actor_ends_at_its_timeout(node: Node, broker: CorgiBroker, wait: str) -> None:
    backend, events, stalled = CorgiBackend(node.servers), SimpleQueue(), SimpleQueue()

    @dramatiq.actor(broker=broker)
    def waits() -> None:
        events.put("started")
        stalled.get(timeout=PATIENCE_S)
        try:
            if wait == "join":
                broker.join("default", timeout=100)
            else:
                backend.get_result(waits.message(), block=True, timeout=100)
        except ResultTimeout, QueueJoinTimeout:
            events.put("timed out")

    waits.send()
    assert events.get(timeout=PATIENCE_S) == "started"
    with node.down():
        stalled.put(None)
        assert events.get(timeout=PATIENCE_S) == "timed out"


@pytest.mark.parametrize(("timeout_ms", "has_passed"), [(1, True), (3_600_000, False)])
def test_outage_is_a_timeout_once_the_callers_timeout_has_passed(node: Node, timeout_ms: int, has_passed: bool) -> None:
    hasty = {"connect_timeout": 0.05, "request_timeout": 0.05}  # the client gives up before its caller does
    broker, backend = CorgiBroker(node.servers, middleware=[], **hasty), CorgiBackend(node.servers, **hasty)
    broker.declare_queue("default")
    message = dramatiq.Message("default", "absent", (), {}, {})
    with node.down():
        with pytest.raises(dramatiq.ConnectionClosed) as joining:
            broker.join("default", timeout=timeout_ms)
        with pytest.raises(dramatiq.ConnectionClosed) as reading:
            backend.get_result(message, block=True, timeout=timeout_ms)
    assert isinstance(joining.value, QueueJoinTimeout) == has_passed
    assert isinstance(reading.value, ResultTimeout) == has_passed


def test_greenlet_waits_for_an_acknowledgement_until_its_timeout(node: Node) -> None:
    command = [sys.executable, "-c", ACKNOWLEDGE_UNDER_GEVENT, node.servers]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "stored\n"
            with node.stalled():
                print(file=process.stdin, flush=True)
                assert process.stdout.readline() == "timeout\n"
        finally:
            process.kill()
