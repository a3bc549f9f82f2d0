"""The state RETRY, which a worker stores after it has published the retry."""

import pytest
from celery import Celery

import corgi.contrib.celery  # noqa: F401 - registers the URLs
from corgi.contrib.jobs import ResultStore, close_clients

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]


@pytest.fixture
def backend(servers, name):
    with Celery(name, backend=f"corgi://{servers}/{name}", set_as_current=False) as app:
        yield app.backend
    close_clients()


def test_retry_is_stored(backend):
    for _ in range(2):
        backend.mark_as_retry("task", KeyError())
        assert backend.get_state("task") == "RETRY"


def test_late_retry_does_not_replace_the_success_of_the_next_attempt(backend, monkeypatch):
    put = ResultStore.put
    successes = [backend.encode({"status": "SUCCESS", "result": 7, "task_id": "task"}).encode()]

    async def put_after_the_success(store, mq, key, value, **options):
        if successes:
            await put(store, mq, key, successes.pop())
        return await put(store, mq, key, value, **options)

    monkeypatch.setattr(ResultStore, "put", put_after_the_success)
    backend.mark_as_retry("task", KeyError())
    assert (backend.get_state("task"), backend.get_result("task")) == ("SUCCESS", 7)
