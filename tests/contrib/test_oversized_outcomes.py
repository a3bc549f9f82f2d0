"""A task gets an outcome even if its result, its error or the report of that error is too large to store."""

from unittest import mock

import celery_tasks
import dramatiq
import pytest
from celery import chord
from celery.app.trace import build_tracer
from celery.exceptions import BackendError
from dramatiq.middleware import Retries
from dramatiq.results import ResultFailure, Results
from taskiq import TaskiqResult
from taskiq.exceptions import ResultSetError

import corgi
from corgi.contrib import jobs
from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker
from corgi.contrib.taskiq import CorgiResultBackend
from waiting import PATIENCE_S

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("patient_adapters"),
    pytest.mark.filterwarnings("ignore:Exception raised outside body"),  # Celery's report of a refused result
]

LIMIT_BYTES = 64 * 1024
LARGE = "start " + "x" * LIMIT_BYTES
PATIENCE_MS = int(PATIENCE_S * 1000)


@pytest.fixture
def prefix(servers, name):
    """The prefix of an application whose results have a small limit."""
    prefix = name[-40:].strip("-").replace("--", "-")
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(f"{prefix}-results", cleanup="compact,delete", max_batch_bytes=LIMIT_BYTES)
        mq.topics.create(f"{prefix}-chords", queues=True, max_batch_bytes=LIMIT_BYTES)
    yield prefix
    jobs.close_clients()


@pytest.fixture
def app(servers, prefix):
    with celery_tasks.create(f"corgi://{servers}/{prefix}") as own:
        yield own


def run(app, task_name, argument, task_id="task", **request):
    trace = build_tracer(task_name, app.tasks[task_name], app=app)
    trace(task_id, (argument,), {}, {"id": task_id, **request})
    return app.AsyncResult(task_id)


@pytest.mark.parametrize("extended", [False, True])
def test_celery_result_fails(app, extended):
    app.conf.result_extended = extended
    result = run(app, "echo", LARGE)
    assert result.state == "FAILURE"
    assert "record-too-large" in str(result.result)


def test_celery_result_loses_its_arguments(app):
    app.conf.result_extended = True
    result = run(app, "size", LARGE)
    assert (result.state, result.result, result.args) == ("SUCCESS", len(LARGE), None)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_celery_error_is_shortened(app, serializer):
    app.conf.update(result_serializer=serializer, result_accept_content=[serializer])
    following = app.tasks["echo"].s().set(task_id="following")
    result = run(app, "fail", LARGE, chain=[following])
    assert (result.state, type(result.result), str(result.result)[:6]) == ("FAILURE", ValueError, "start ")
    assert result.traceback.startswith("Traceback")
    assert app.AsyncResult("following").state == "FAILURE"


def test_celery_retry_with_a_large_error_is_stored(app):
    app.backend.mark_as_retry("task", ValueError(LARGE), LARGE)
    assert app.AsyncResult("task").state == "RETRY"


def test_celery_progress_is_refused(app):
    with pytest.raises(BackendError, match="record-too-large"):
        app.backend.store_result("task", LARGE, "PROGRESS")


@pytest.mark.parametrize("task_name", ["echo", "fail"])
def test_celery_chord_fails(app, task_name):
    body = app.tasks["echo"].s()
    result = chord([app.tasks[task_name].s("small")])(body)
    header = result.parent
    run(app, task_name, LARGE, header.results[0].id, group=header.id, group_index=0, chord=body.set(task_id=result.id))
    assert result.state == "FAILURE"


@pytest.mark.parametrize("outcome", [LARGE, ValueError(LARGE)], ids=["result", "error"])
def test_dramatiq_result_fails(servers, prefix, outcome):
    backend = CorgiBackend(servers, prefix=prefix)
    broker = CorgiBroker(servers, middleware=[Retries(max_retries=0), Results(backend=backend)], prefix=prefix)
    actor = dramatiq.actor(mock.Mock(side_effect=[outcome]), actor_name="large", broker=broker, store_results=True)
    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=50)
    worker.start()
    try:
        message = actor.send()
        broker.join("default", timeout=PATIENCE_MS)
    finally:
        worker.stop(timeout=PATIENCE_MS)
    with pytest.raises(ResultFailure, match="record-too-large" if outcome is LARGE else "ValueError: start "):
        message.get_result(backend=backend)


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"is_err": False, "return_value": LARGE}, "record-too-large"),
        ({"is_err": True, "return_value": None, "error": ValueError(LARGE)}, "ValueError: start "),
    ],
    ids=["result", "error"],
)
async def test_taskiq_result_fails(servers, prefix, fields, text):
    backend = CorgiResultBackend(servers, prefix=prefix)
    with pytest.raises(ResultSetError, match="record-too-large"):
        await backend.set_result("task", TaskiqResult(execution_time=1, **fields))
    try:
        stored = await backend.get_result("task")
    finally:
        await backend.shutdown()
    assert stored.is_err
    assert text in str(stored.error)
