"""A process's first call starts the client's thread, which may be slow, or fail."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import BackendGetMetaError, BackendStoreError
from kombu.exceptions import OperationalError

from corgi.client.blocking.calls import ThreadWaiter
from corgi.contrib import jobs
from corgi.contrib.jobs import process_client

pytestmark = pytest.mark.long
URL = "corgi://127.0.0.1:1"  # no test connects


@pytest.fixture(autouse=True)
def _close_clients() -> Iterator[None]:
    yield
    jobs.close_clients()


def delay_threads(monkeypatch: pytest.MonkeyPatch, delay_s: float) -> None:
    """Make it seem that each thread needs this long to answer."""

    class LateWaiter(ThreadWaiter):
        def wait(self, timeout_s: float | None) -> bool:
            return (timeout_s is None or timeout_s >= delay_s) and super().wait(None)

    monkeypatch.setattr(process_client, "ThreadWaiter", LateWaiter)


def test_slow_start_does_not_count_as_connecting(monkeypatch: pytest.MonkeyPatch) -> None:
    delay_threads(monkeypatch, 20)
    assert not jobs.client_for(URL, connect_timeout=0.5).closed


@pytest.mark.parametrize(
    ("call", "documented"),
    [
        (lambda app: app.AsyncResult("id").state, BackendGetMetaError),
        (lambda app: app.AsyncResult("id").get(timeout=1), BackendGetMetaError),
        (lambda app: app.backend.mget([b"id"]), BackendGetMetaError),
        (lambda app: app.AsyncResult("id").forget(), BackendStoreError),
        (lambda app: app.backend.mark_as_done("id", 1), BackendStoreError),
        (lambda app: app.GroupResult("id", []).save(), BackendStoreError),
        (lambda app: app.backend.set_chord_size("id", 1), BackendStoreError),
        (lambda app: app.send_task("task", retry=False), OperationalError),
    ],
    ids=["state", "get", "mget", "forget", "store", "save", "chord", "send"],
)
def test_celery_translates_a_failed_start(
    monkeypatch: pytest.MonkeyPatch, call: Callable[[Any], object], documented: type[Exception]
) -> None:
    delay_threads(monkeypatch, float("inf"))
    with Celery(broker=URL, backend=URL, set_as_current=False) as app:
        app.conf.broker_connection_timeout = 0.01
        with pytest.raises(documented, match="has not started"):
            call(app)
