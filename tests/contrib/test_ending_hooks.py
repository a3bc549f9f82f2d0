"""How an ending reaches each framework: its signals and middleware, and everything that waits for the task."""

import asyncio
import threading
from collections.abc import Iterator
from contextvars import copy_context
from types import SimpleNamespace
from typing import Any

import celery_tasks
import dramatiq
import pytest
from celery import Celery, chord, group, signals, version_info
from celery.exceptions import ChordError, TaskRevokedError
from dramatiq.results import ResultFailure, Results
from taskiq import SimpleRetryMiddleware, TaskiqMiddleware

import corgi
from corgi.base.topics.part_names import default_ended_topic
from corgi.contrib import dramatiq as corgi_dramatiq
from corgi.contrib import jobs
from corgi.contrib import taskiq as corgi_taskiq
from corgi.contrib.celery import endings as celery_endings
from corgi.contrib.jobs.endings import Ending, EndingsThread
from corgi.contrib.jobs.options import WorkerOptions
from corgi.contrib.jobs.workers import current_task
from waiting import PATIENCE_S

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]


@pytest.fixture
def prefix(name: str) -> Iterator[str]:
    yield name[-60:].strip("-")
    jobs.close_clients()


def cancelled(servers: str, topic: str, task_id: str, *, running: bool = False) -> Ending:
    """Cancel a task, and return its ending."""
    with corgi.connect_sync(servers) as mq:
        mq.jobs.cancel(task_id, topic=topic, group=jobs.GROUP)
        *_, stored = mq.replay(default_ended_topic(topic))
    headers = dict(stored.headers) | ({"corgi-running": b"true"} if running else {})
    notice = SimpleNamespace(
        topic="notices", partition=0, offset=0,
        value=stored.value, headers=stored.headers, header=headers.get, attempt=1, suspect=False, cancelled=False,
    )  # fmt: skip
    return Ending(notice, "cancelled")


def record(ending: Ending, function: Any, *arguments: Any) -> Any:
    context = copy_context()
    context.run(current_task.set, ending.notice)
    return context.run(function, *arguments, ending)


def waiting(servers: str, topic: str) -> list[str]:
    with corgi.connect_sync(servers) as mq:
        pages = [mq.jobs.list(topic, group=jobs.GROUP, state=state) for state in ("ready", "delayed")]
    return [job.task_name for page in pages for job in page.items]


def test_dead_connection_of_the_thread_fails_only_one_attempt(servers: str, prefix: str) -> None:
    topic, client = f"{prefix}.default", jobs.client_for(servers)
    local = threading.local()
    connections = iter([False, True])  # whether each is alive
    stored = threading.Event()

    def store(_: Ending) -> None:
        if not hasattr(local, "is_alive"):
            local.is_alive = next(connections)
        if not local.is_alive:
            raise ConnectionError("the database has restarted")
        stored.set()

    client.wait_for(lambda: client.connection.persist(lambda mq: jobs.ensure_task_queue(mq, topic), "create"))
    with corgi.connect_sync(servers) as mq:
        mq.publish(topic, b"task", headers={"id": b"t1", "task": b"mail"})
    cancelled(servers, topic, "t1")
    thread = EndingsThread(client, lambda: [topic], store, WorkerOptions())
    try:
        assert stored.wait(PATIENCE_S)
    finally:
        thread.stop()


# Celery


@pytest.fixture
def app(servers: str, prefix: str) -> Iterator[Celery]:
    with celery_tasks.create(f"corgi://{servers}/{prefix}") as own:
        yield own


def revoke(app: Celery, ending: Ending) -> None:
    consumer = SimpleNamespace(app=app, event_dispatcher=None)
    with app.connection() as connection:
        record(ending, celery_endings._record, consumer, connection.transport.broker, {"application/json"})


@pytest.fixture
def celery_events(app: Celery) -> Iterator[list[str]]:
    events: list[str] = []
    sent = (signals.task_prerun, signals.task_failure, signals.task_postrun, signals.task_revoked)

    def note(signal: Any, **_: Any) -> None:
        events.append(signal.name)

    for signal in sent:
        signal.connect(note)
    yield events
    for signal in sent:
        signal.disconnect(note)


def test_celery_calls_the_hooks_of_a_failure_once(app: Celery, servers: str, prefix: str, celery_events) -> None:
    topic, echo = f"{prefix}.celery", app.tasks["echo"]

    def on_failure(error: Exception, *_: Any) -> None:
        celery_events.append(repr(error))
        echo.retry()

    echo.on_failure = on_failure
    result = echo.apply_async([1], link_error=app.tasks["size"].s())
    ending = cancelled(servers, topic, result.id)
    revoke(app, ending)
    revoke(app, ending)
    assert celery_events == [
        "task_prerun", "TaskRevokedError('cancelled')", "task_failure", "task_postrun", "task_revoked",
    ]  # fmt: skip
    assert waiting(servers, topic) == ["size"]
    assert result.state == "REVOKED"


def test_celery_reports_no_failure_of_a_task_that_may_have_succeeded(app, servers, prefix, celery_events) -> None:
    result = app.tasks["echo"].apply_async([1], ignore_result=True, link_error=app.tasks["size"].s())
    revoke(app, cancelled(servers, f"{prefix}.celery", result.id, running=True))
    assert celery_events == ["task_revoked"]
    assert not waiting(servers, f"{prefix}.celery")


WORKFLOWS = {
    "chain": lambda first, step: first | step() | step(),
    "chain into a group": lambda first, step: first | group(step(), step()),
    "chain into a chord": lambda first, step: first | chord([step(), step()], step()) | step(),
    "chord": lambda first, step: chord([first], step()),
    "chord into a chain": lambda first, step: chord([first], step() | step()),
    "chain in a chord": lambda first, step: chord([first | step()], step()),
    "chord in a chord": lambda first, step: chord([chord([first], step())], step()),
    "chord and chain in a chord": lambda first, step: chord([chord([first], step() | step())], step()),
    "group in a chord": lambda first, step: chord([first | group(step(), step())], step()),
}
FAILS_CHAINS = pytest.mark.skipif(version_info < (5, 7), reason="needs Celery 5.7: 5.5 cannot fail a chord's chain")
MARKS = {"chord into a chain": FAILS_CHAINS}


@pytest.mark.parametrize("workflow", [pytest.param(name, marks=MARKS.get(name, ())) for name in WORKFLOWS])
def test_celery_workflow_ends_with_its_task(app: Celery, servers: str, prefix: str, workflow: str) -> None:
    result = WORKFLOWS[workflow](app.tasks["size"].si("a"), lambda: app.tasks["echo"].si(1)).delay()
    revoke(app, cancelled(servers, f"{prefix}.celery", "size"))
    for last in getattr(result, "results", [result]):
        assert isinstance(app.AsyncResult(last.id).result, TaskRevokedError | ChordError)


# Dramatiq


def test_dramatiq_calls_the_hooks_of_a_failure_once(servers: str, prefix: str) -> None:
    events = []

    class Journal(dramatiq.Middleware):
        def after_process_message(self, broker, message, *, result=None, exception=None) -> None:
            events.append(repr(exception))
            broker.enqueue(message.copy())  # as a middleware for retries would

        def after_nack(self, broker, message) -> None:
            events.append(f"nack {message.failed}")

    url, topic = f"corgi://{servers}", f"{prefix}.default"
    backend = corgi_dramatiq.CorgiBackend(url, prefix=prefix)
    middleware = [dramatiq.middleware.Callbacks(), dramatiq.middleware.Retries(), Results(backend=backend), Journal()]
    broker = corgi_dramatiq.CorgiBroker(url, prefix=prefix, middleware=middleware)
    dramatiq.actor(print, actor_name="alarm", broker=broker)
    charge = dramatiq.actor(print, actor_name="charge", broker=broker, store_results=True, on_failure="alarm")
    pipeline = dramatiq.pipeline([charge.message(), charge.message()], broker=broker).run()
    ending = cancelled(servers, topic, pipeline.messages[0].message_id)
    for _ in range(2):
        record(ending, corgi_dramatiq._record_ending, broker)
    assert events == ["TaskEndedError('cancelled')", "nack True"]
    assert waiting(servers, topic) == ["alarm"]
    with pytest.raises(ResultFailure, match="cancelled"):
        pipeline.messages[1].get_result(backend=backend)


# Taskiq


@pytest.mark.parametrize("stores_results", [True, False])
def test_taskiq_calls_the_hooks_of_a_failure(servers: str, prefix: str, stores_results: bool) -> None:
    events = []

    class Journal(TaskiqMiddleware):
        def on_error(self, message, result, exception) -> None:
            events.append(repr(exception))
            raise RuntimeError("a faulty middleware")

        async def post_save(self, message, result) -> None:
            events.append(f"saved {result.error!r}")

    url, topic = f"corgi://{servers}", f"{prefix}.default"
    broker = corgi_taskiq.CorgiBroker(url, prefix=prefix).with_middlewares(SimpleRetryMiddleware(), Journal())
    if stores_results:
        broker.with_result_backend(corgi_taskiq.CorgiResultBackend(url, prefix=prefix))

    async def scenario() -> None:
        sent = await broker.register_task(waiting, "charge", retry_on_error=True).kiq()
        ending = await asyncio.to_thread(cancelled, servers, topic, sent.task_id)
        current_task.set(ending.notice)
        await broker._record_ending(ending)
        if stores_results:
            await broker._record_ending(ending)
            assert (await sent.get_result()).is_err
        await broker.shutdown()

    asyncio.run(scenario())
    assert events == ["TaskEndedError('cancelled')", "saved TaskEndedError('cancelled')"]
    assert not waiting(servers, topic)
