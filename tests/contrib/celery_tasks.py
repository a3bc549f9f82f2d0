"""A Celery application for tests that start real workers. The workers read its URL from the environment."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from typing import Any

from celery import Celery
from celery.exceptions import Reject

import corgi.contrib.celery  # noqa: F401 - registers the URLs


def create(url: str, backend: str | None = None) -> Celery:
    app = Celery("tests", broker=url, backend=backend or url, set_as_current=False)
    app.conf.update(broker_transport_options={"attempts": 2, "session_timeout": 2}, worker_prefetch_multiplier=1)

    def task(**options: Any) -> Any:
        return lambda function: app.task(name=function.__name__, shared=False, **options)(function)

    @task()
    def add(a: int, b: int) -> int:
        assert asyncio._get_running_loop() is None, "the client's event loop runs in a task's thread"
        return a + b

    @task()
    def echo(value: Any) -> Any:
        return value

    @task()
    def size(value: str) -> int:
        return len(value)

    @task()
    def fail(text: str) -> None:
        raise ValueError(text)

    @task(acks_late=True)
    def fail_late(text: str) -> None:
        raise ValueError(text)

    @task(bind=True)
    def flaky(self: Any) -> int:
        self.update_state(state="PROGRESS", meta=self.request.retries)
        if self.request.retries < 2:
            raise self.retry(exc=KeyError("not yet"), countdown=0.05)
        return self.request.retries

    @task(bind=True, acks_late=True)
    def requeue(self: Any) -> str:
        if not self.request.delivery_info["redelivered"]:
            raise Reject(requeue=True)
        return "redelivered"

    @task(acks_late=True, reject_on_worker_lost=True)
    def crash() -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    @task(bind=True, acks_late=True)
    def slow(self: Any, seconds: float) -> bool:
        threading.Event().wait(seconds)
        return self.request.delivery_info["redelivered"]

    @task()
    def note(folder: str, name: str) -> str:
        """Record a start, and wait while the file `hold` exists."""
        with open(f"{folder}/starts", "a") as file:
            print(name, file=file)
        while os.path.exists(f"{folder}/hold"):
            threading.Event().wait(0.01)
        return name

    task_options = {"note_late": {"acks_late": True}, "note_limited": {"rate_limit": "1/h"}}
    for name, options in task_options.items():
        app.task(name=name, shared=False, **options)(note.run)

    return app


if "TEST_CELERY_URL" in os.environ:
    app = create(os.environ["TEST_CELERY_URL"], os.environ.get("TEST_CELERY_BACKEND"))
