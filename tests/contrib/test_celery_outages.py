"""Celery's publishers and result backend while the cluster is stalled, down or replaced."""

import asyncio
import copy
import pickle
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import celery_tasks
import kombu
import pytest
from celery import Celery
from celery.app.amqp import AMQP
from celery.app.trace import build_tracer
from celery.exceptions import BackendError, BackendGetMetaError, BackendStoreError
from celery.exceptions import TimeoutError as ResultTimeoutError
from celery_support import Node
from kombu.exceptions import KombuError, OperationalError

import corgi
from corgi.contrib import jobs
from corgi.contrib.celery import CorgiBackend, Transport, backend, broker, errors, outages, publications, routes, worker
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]

BRIEF_S = 0.05
DEFAULT_RECONNECT_S = outages.RECONNECT_S


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    started = Node(tmp_path / "node")
    try:
        yield started
        jobs.close_clients()
    finally:
        started.close()


@pytest.fixture
def app(node: Node) -> Iterator[Celery]:
    """An application that has published one task."""
    with celery_tasks.create(f"corgi://{node.servers}") as own:
        own.tasks["echo"].delay("first")
        yield own


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outages, "RECONNECT_S", BRIEF_S)
    monkeypatch.setattr(backend, "UNAVAILABLE_S", BRIEF_S)


def stored(node: Node, topic: str = "celery.celery") -> list[bytes | None]:
    with corgi.connect_sync(node.servers) as mq:
        return [message.header("argsrepr") for message in mq.replay(topic)]


def wait_until_noticed(app: Celery) -> None:
    """Wait until the process's client has lost its connection."""
    client = app.connection().transport.broker.client

    async def error(mq: corgi.Corgi) -> object:
        return mq.connection_error

    eventually_sync(lambda: client.call(error))


def retrying(node_resumes: threading.Event, after: int) -> dict[str, Any]:
    """Return options with which a publish times out several times, and then succeeds."""
    failures: list[object] = []

    def failed(error: object, _: object) -> None:
        failures.append(error)
        if len(failures) >= after:
            node_resumes.set()

    return {"timeout": BRIEF_S, "retry_policy": {"max_retries": 1000, "errback": failed}}


@pytest.mark.parametrize("options", [{}, {"countdown": 3600}, {"headers": {"corgi_key": "k"}}])
def test_retries_in_a_stall_store_one_task(app: Celery, node: Node, options: dict[str, Any]) -> None:
    with node.stalled() as resume:
        app.tasks["echo"].apply_async(["once"], **options, **retrying(resume, 1))
    assert app.control.purge() == 2


@pytest.mark.skipif(not hasattr(AMQP, "_retry_publish"), reason="needs Celery 5.7")
def test_retries_of_a_callback_store_one_task(app: Celery, node: Node) -> None:
    publish = Transport.publish

    def publish_then_resume(*arguments: Any) -> None:  # Celery calls no errback for these retries
        try:
            publish(*arguments)
        finally:
            resume.set()

    policy = {"max_retries": 1000, "interval_step": 0.01}
    with node.stalled() as resume, mock.patch.object(Transport, "publish", publish_then_resume):
        app.amqp._retry_publish(app.tasks["echo"].apply_async, ["once"], timeout=BRIEF_S, retry_policy=policy)
    assert app.control.purge() == 2


def test_retry_after_a_stuck_thread_stores_one_task(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    resume = threading.Event()
    send_once = publications.Publications.send_once

    async def stick_before_sending(*arguments: Any, **options: Any) -> None:
        resume.wait(PATIENCE_S)
        await send_once(*arguments, **options)

    monkeypatch.setattr(publications.Publications, "send_once", stick_before_sending)
    app.tasks["echo"].apply_async(["once"], **retrying(resume, 1))
    assert app.control.purge() == 2


def test_get_ends_at_its_timeout_in_a_stall(app: Celery, node: Node) -> None:
    result = app.AsyncResult("waits")
    assert result.state == "PENDING"
    with node.stalled(), pytest.raises(ResultTimeoutError) as caught:
        result.get(timeout=BRIEF_S)
    assert "no answer from the cluster" in str(caught.value.__cause__)


def test_forget_fails_soon_in_a_stall(app: Celery, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    result = app.AsyncResult("old")
    result.forget()
    monkeypatch.setattr(backend, "FORGET_S", BRIEF_S)
    with node.stalled(), pytest.raises(BackendStoreError, match=f"no answer within {BRIEF_S} s"):
        result.forget()


def test_checking_a_parent_ends_with_the_wait(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_answer(*_: object) -> None:
        await asyncio.Event().wait()

    result = app.AsyncResult("waits")
    assert result.state == "PENDING"
    monkeypatch.setattr(jobs.ResultStore, "get", no_answer)
    with pytest.raises(ResultTimeoutError):
        app.backend.wait_for_pending(result, timeout=BRIEF_S, on_interval=lambda: app.AsyncResult("parent").state)


def test_equal_messages_are_not_taken_for_retries(app: Celery, node: Node) -> None:
    with app.connection() as connection:
        producer, headers = connection.Producer(), {"shared": 1}
        with node.stalled(), pytest.raises(errors.ClusterUnavailable, match="may still be stored"):
            producer.publish("same", routing_key="celery", headers=headers, timeout=BRIEF_S)
        producer.publish("same", routing_key="celery", headers=headers)
    assert len(stored(node)) == 3


def test_nothing_is_sent_after_an_overdue_task(
    app: Celery, node: Node, monkeypatch: pytest.MonkeyPatch, impatient: None
) -> None:
    monkeypatch.setattr(publications, "OVERDUE_S", 0)
    with node.stalled():
        with pytest.raises(OperationalError, match="may still be stored"):
            app.tasks["echo"].apply_async(["sent"], retry=False, timeout=BRIEF_S)
        with pytest.raises(OperationalError, match="has not confirmed an earlier message"):
            app.tasks["echo"].delay("refused")
    monkeypatch.undo()
    app.tasks["echo"].delay("last")
    assert stored(node) == [b"('first',)", b"['sent']", b"('last',)"]


def test_an_unknown_outcome_is_not_retried(app: Celery, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publications, "SENDING_S", BRIEF_S)
    with node.stalled(), pytest.raises(OperationalError, match="outcome-unknown"):
        app.tasks["echo"].apply_async([1], countdown=3600, retry_policy={"max_retries": None})


def test_retry_without_a_node_reports_the_attempt_that_continues(
    app: Celery, node: Node, impatient: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_connection(*_: object) -> None:
        monkeypatch.setattr(corgi.Corgi, "connection_error", corgi.CorgiError("unreachable"))

    policy = {"max_retries": 1, "errback": lose_connection}
    with node.stalled(), pytest.raises(OperationalError, match=r"was unreachable.*\[timeout\]") as caught:
        app.tasks["echo"].apply_async(["sent"], timeout=10 * BRIEF_S, retry_policy=policy)
    monkeypatch.undo()
    assert caught.value.__cause__.in_doubt
    eventually_sync(lambda: len(stored(node)) == 2)


def test_delay_fails_after_brief_attempts_while_down_and_stores_nothing(
    app: Celery, node: Node, impatient: None
) -> None:
    """The application's timeouts are longer than the test's, so only RECONNECT_S can end each attempt."""
    assert DEFAULT_RECONNECT_S <= 1
    with node.down():
        wait_until_noticed(app)
        with pytest.raises(OperationalError, match="unreachable") as caught:
            app.tasks["echo"].delay("refused")
    assert not caught.value.__cause__.in_doubt
    app.tasks["echo"].apply_async(("last",), retry_policy={"max_retries": None})
    assert stored(node) == [b"('first',)", b"('last',)"]


@pytest.mark.parametrize(("options", "retries"), [({"retry": False}, 0), ({}, 3)])
def test_the_retry_policy_limits_the_attempts(
    app: Celery, node: Node, impatient: None, options: dict[str, Any], retries: int
) -> None:
    pauses: list[float] = []
    policy = {"interval_start": 0.01, "interval_step": 0.01, "errback": lambda _, pause: pauses.append(pause)}
    with node.down():
        wait_until_noticed(app)
        with pytest.raises(OperationalError):
            app.tasks["echo"].apply_async([1], retry_policy=policy, **options)
    assert [round(pause, 2) for pause in pauses if pause] == [0.01, 0.02, 0.03][:retries]


def test_a_publish_in_a_task_waits_for_the_cluster(app: Celery, node: Node, impatient: None) -> None:
    @app.task(shared=False)
    def parent() -> None:
        app.tasks["echo"].apply_async(("child",), retry=False)

    with ThreadPoolExecutor(1) as pool:
        with node.down():
            wait_until_noticed(app)
            call = pool.submit(parent)
            with pytest.raises(TimeoutError):
                call.result(4 * BRIEF_S)
        call.result(PATIENCE_S)
    assert stored(node)[-1] == b"('child',)"


@pytest.mark.parametrize("same_id", [True, False])
def test_a_publisher_declares_its_bindings_again_in_a_new_cluster(app: Celery, node: Node, same_id: bool) -> None:
    queue = kombu.Queue("mail", kombu.Exchange("orders", "topic"), "order.#")
    options = {"queue": queue, "routing_key": "order.1", "retry_policy": {"max_retries": None}}
    app.tasks["echo"].apply_async(("old",), **options)
    node.replace(same_id=same_id)
    app.tasks["echo"].apply_async(("new",), **options)
    assert stored(node, "celery.mail") == [b"('new',)"]


def test_the_backend_raises_celerys_errors(app: Celery, node: Node, impatient: None) -> None:
    with node.down():
        wait_until_noticed(app)
        with pytest.raises(BackendGetMetaError, match="unreachable"):
            app.AsyncResult("task").ready()
        with pytest.raises(BackendStoreError, match="unreachable"):
            app.AsyncResult("task").forget()


def test_a_worker_stores_a_result_after_an_outage_and_a_caller_waits_for_it(
    app: Celery, node: Node, impatient: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CorgiBackend, "in_worker", True)
    with ThreadPoolExecutor(2) as pool:
        with node.down():
            wait_until_noticed(app)
            result = pool.submit(lambda: app.AsyncResult("task").get(PATIENCE_S))
            storing = pool.submit(lambda: app.backend.mark_as_done("task", 7))
            with pytest.raises(TimeoutError):
                storing.result(4 * BRIEF_S)
        assert result.result(PATIENCE_S) == 7


def test_backend_loaded_by_a_running_task_waits_through_an_outage(
    app: Celery, node: Node, impatient: None, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """With another broker and no import, the backend may have missed the signals of the worker's start."""
    monkeypatch.setattr(backend, "patience_s", lambda _: BRIEF_S)
    trace = build_tracer("echo", app.tasks["echo"], app=app, propagate=True)
    with ThreadPoolExecutor(1) as pool:
        with node.down():
            wait_until_noticed(app)
            running = pool.submit(trace, "task", (7,), {}, {"id": "task"})
            eventually_sync(lambda: running.done() or "waiting for the result backend" in caplog.text)
        running.result(PATIENCE_S)
    assert app.AsyncResult("task").get(PATIENCE_S) == 7


@pytest.mark.parametrize("always_retry", [False, True])
def test_a_worker_honours_the_backends_retry_limit(
    node: Node, impatient: None, monkeypatch: pytest.MonkeyPatch, always_retry: bool
) -> None:
    monkeypatch.setattr(CorgiBackend, "in_worker", True)
    with celery_tasks.create(f"corgi://{node.servers}") as app:
        app.conf.update(result_backend_max_retries=1, result_backend_always_retry=always_retry)
        app.backend.mark_as_started("task")
        with node.down():
            wait_until_noticed(app)
            with pytest.raises(BackendError):
                app.backend.mark_as_done("task", 7)


def test_a_waiting_caller_gets_its_result_from_a_new_cluster(app: Celery, node: Node) -> None:
    for step in range(3):
        app.backend.store_result("task", step, "PROGRESS")
    seen = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(lambda: app.AsyncResult("task").get(PATIENCE_S, on_message=lambda _: seen.set()))
        assert seen.wait(PATIENCE_S)
        node.replace(same_id=True)
        with celery_tasks.create(app.conf.broker_url) as other:
            other.conf.result_backend_always_retry = True
            other.backend.mark_as_done("task", 7)
        assert result.result(PATIENCE_S) == 7


@pytest.mark.parametrize(
    ("kind", "framework_kind"),
    [
        (errors.RequestRefused, KombuError),
        (errors.ResultNotRead, BackendGetMetaError),
        (errors.ResultNotStored, BackendStoreError),
    ],
)
def test_errors_survive_pickling_and_celerys_json(kind: Any, framework_kind: type) -> None:
    error = kind("timeout", "too slow", "wait")
    results = Celery(set_as_current=False).backend
    from_json = results.exception_to_python(results.prepare_exception(error, "json"))
    for one in (pickle.loads(pickle.dumps(error)), copy.deepcopy(error), from_json):  # noqa: S301
        assert isinstance(one, framework_kind)
        assert (type(one), one.code, str(one), repr(one)) == (kind, "timeout", str(error), repr(error))


def test_a_connection_error_survives_pickling() -> None:
    assert str(pickle.loads(pickle.dumps(errors.ClusterUnavailable("down")))) == "down"  # noqa: S301


@pytest.mark.parametrize(
    ("url", "given", "limit"),
    [
        ("corgi://a:1", {}, None),
        ("corgi://a:1", {"CELERY_BROKER_CONNECTION_MAX_RETRIES": 100}, 100),
        ("memory://", {}, 100),
    ],
)
def test_a_worker_reconnects_without_a_default_limit(url: str, given: dict[str, int], limit: int | None) -> None:
    with Celery(broker=url, set_as_current=False) as app:
        app.config_from_object(given, namespace="CELERY")
        worker.keep_reconnecting(app)
        assert app.conf.broker_connection_max_retries == limit


def test_a_new_connection_publishes_in_a_stall_without_declaring_again(app: Celery, node: Node) -> None:
    with node.stalled(), app.connection() as fresh, pytest.raises(OperationalError, match="may still be stored"):
        app.tasks["echo"].apply_async([1], connection=fresh, retry=False, timeout=BRIEF_S)


def test_a_new_connection_declares_a_deleted_queue_again(app: Celery, node: Node) -> None:
    queue = kombu.Queue("mail", kombu.Exchange("orders", "topic"), "order.#")
    for name in ("deleted", "kept"):
        with app.connection() as fresh:
            fresh.default_channel.queue_delete("mail")
            app.tasks["echo"].apply_async((name,), connection=fresh, queue=queue, routing_key="order.1")
    assert stored(node, "celery.mail") == [b"('kept',)"]


def test_retry_that_fails_in_its_declaration_reports_the_attempt_that_continues(
    app: Celery, node: Node, impatient: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_connection(*_: object) -> None:
        refusal = corgi.CorgiError("unreachable")
        monkeypatch.setattr(broker.Broker, "create_queue", mock.AsyncMock(side_effect=refusal))

    queue = kombu.Queue("other", kombu.Exchange("tasks", "direct"), routing_key="celery")
    options = {"exchange": "tasks", "routing_key": "celery", "declare": [queue], "retry": True}
    policy = {"max_retries": 1, "interval_start": 0, "interval_step": 0, "errback": lose_connection}
    with app.connection() as connection:
        producer = connection.Producer()
        producer.publish("declares", **options)
        monkeypatch.setattr(routes.Routes, "refresh", mock.AsyncMock())
        with node.stalled(), pytest.raises(OperationalError) as sent:
            producer.publish("sent", timeout=10 * BRIEF_S, retry_policy=policy, **options)
    with app.connection() as connection, pytest.raises(OperationalError) as refused:
        connection.Producer().publish("refused", retry_policy=policy, **options)
    eventually_sync(lambda: len(stored(node, "celery.other")) == 2)
    assert (sent.value.__cause__.in_doubt, refused.value.__cause__.in_doubt) == (True, False)


@pytest.mark.parametrize("queues", [["mail"], ["mail", "audit"]])
def test_publish_continues_after_its_declaration_has_reconnected(app: Celery, node: Node, queues: list[str]) -> None:
    """Kombu retries a declaration on a new channel, and leaves the closed one to the producer."""
    create_queue = broker.Broker.create_queue
    failures = [corgi.CorgiError("timeout")]

    async def fail_once(*arguments: Any) -> None:
        if failures:
            raise failures.pop()
        await create_queue(*arguments)

    declare = [kombu.Queue(name) for name in queues]
    with app.connection() as connection, mock.patch.object(broker.Broker, "create_queue", fail_once):
        producer = connection.Producer()
        for body in ("first", "second"):
            producer.publish(body, routing_key="mail", declare=declare, retry=True, retry_policy={"max_retries": 1})
    assert len(stored(node, "celery.mail")) == 2
