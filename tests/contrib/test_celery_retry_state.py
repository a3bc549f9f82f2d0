"""The state RETRY, which a worker stores before it publishes the retry."""

import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery, signals
from celery.app.trace import build_tracer
from celery.contrib.testing.mocks import TaskMessage
from celery.exceptions import Ignore, WorkerLostError
from celery.worker.request import Request

import corgi.contrib.celery  # noqa: F401 - registers the URLs
from corgi.contrib.jobs import close_clients

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]


@pytest.fixture
def backend(servers, name):
    with Celery(name, broker="memory://", backend=f"corgi://{servers}/{name}", set_as_current=False) as app:
        yield app.backend
    close_clients()


def test_retry_is_stored(backend):
    for _ in range(2):
        backend.mark_as_retry("task", KeyError())
        assert backend.get_state("task") == "RETRY"


def test_cancelled_delivery_keeps_the_outcome_of_another(backend):
    backend.mark_as_failure("task", KeyError())
    backend.mark_as_retry("task", KeyError())
    assert backend.get_state("task") == "FAILURE"


@pytest.fixture
def after_publish():
    """A list of functions, which run before a publish returns."""
    functions = []

    def published(**_):
        for function in functions:
            function()

    signals.after_task_publish.connect(published)
    yield functions
    signals.after_task_publish.disconnect(published)


def flaky(task, state):
    if not task.request.retries:
        raise task.retry(countdown=0, exc=KeyError("first"))
    if state == "FAILURE":
        raise ValueError
    if state == "PROGRESS":
        task.update_state(state=state)
        raise Ignore


def run(task, state, retries):
    request = {"id": "task", "retries": retries}
    build_tracer(task.name, task, app=task.app)("task", (state,), {}, request)


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize("state", ["SUCCESS", "FAILURE", "PROGRESS"])
def test_retry_precedes_the_states_of_the_next_attempt(backend, after_publish, state, protocol):
    backend.app.conf.task_protocol = protocol
    task = backend.app.task(flaky, bind=True, shared=False)
    seen = []
    after_publish += [lambda: seen.append(backend.get_task_meta("task")), lambda: run(task, state, retries=1)]
    run(task, state, retries=0)
    assert backend.get_state("task") == state
    assert [(meta["status"], repr(meta["result"])) for meta in seen] == [("RETRY", "KeyError('first')")]
    assert "KeyError" in seen[0]["traceback"]


@pytest.mark.parametrize(("stores_errors", "state"), [(False, "PENDING"), (True, "RETRY")])
def test_retry_of_an_ignored_result(backend, stores_errors, state):
    options = {"ignore_result": True, "store_errors_even_if_ignored": stores_errors}
    run(backend.app.task(flaky, bind=True, shared=False, **options), "SUCCESS", retries=0)
    assert backend.get_state("task") == state


@pytest.mark.skipif(not hasattr(Request, "_retry_worker_lost"), reason="needs Celery 5.7")
def test_retry_of_a_lost_process_precedes_the_next_attempt(backend, after_publish):
    task = backend.app.task(flaky, bind=True, shared=False)
    after_publish.append(lambda: run(task, "PROGRESS", retries=1))
    request = Request(TaskMessage(task.name, "task", args=("PROGRESS",)), app=backend.app, task=task)
    request.delivery_info.clear()
    try:
        raise WorkerLostError
    except WorkerLostError as error:
        request._retry_worker_lost(error, ExceptionInfo())
    assert backend.get_state("task") == "PROGRESS"


def test_retry_of_a_cancelled_task_leaves_it_revoked(backend):
    task = backend.app.task(flaky, bind=True, shared=False)
    backend.mark_as_revoked("task")
    run(task, "SUCCESS", retries=0)
    assert backend.get_state("task") == "REVOKED"
