"""A Celery application for tests that start real workers. The workers read its URL from the environment.

It does not import Corgi, like a packaged application.
"""

import asyncio
import os
import signal
import time
from contextvars import ContextVar
from typing import Any

from celery import Celery, group
from celery.exceptions import Reject

LONG_S = 900  # for timeouts that must not expire
_account = ContextVar("account", default="nobody")


def create(url: str, backend: str | None = None, session_s: float = LONG_S) -> Celery:
    app = Celery("tests", broker=url, backend=backend or url, set_as_current=False)
    app.conf.update(
        broker_connection_timeout=LONG_S,
        broker_transport_options={"attempts": 2, "session_timeout": session_s, "publish_timeout": LONG_S},
        result_backend_transport_options={"publish_timeout": LONG_S},
        worker_prefetch_multiplier=1,
        worker_proc_alive_timeout=LONG_S,
    )

    def task(**options: Any) -> Any:
        return lambda function: app.task(name=function.__name__, shared=False, **options)(function)

    @task()
    def add(a: int, b: int) -> int:
        assert asyncio._get_running_loop() is None, "the client's event loop runs in a task's thread"
        return a + b

    @task()
    def echo(value: Any) -> Any:
        return value

    @task(bind=True)
    def spread(self: Any, count: int) -> Any:
        return self.replace(group(echo.s(number) for number in range(count)))

    @task()
    def use_account(name: str) -> str:
        before = _account.get()
        _account.set(name)
        return before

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
        time.sleep(seconds)
        return self.request.delivery_info["redelivered"]

    @task()
    def note(folder: str, name: str) -> str:
        """Record a start, and wait while the file `hold` exists."""
        with open(f"{folder}/starts", "a") as file:
            print(name, file=file)
        while os.path.exists(f"{folder}/hold"):
            time.sleep(0.01)
        return name

    @task()
    def note_and_exit(folder: str, name: str) -> None:
        note(folder, name)
        raise asyncio.CancelledError

    task_options = {
        "note_late": {"acks_late": True},
        "note_quietly": {"ignore_result": True},
        "note_limited": {"rate_limit": "1/h"},
    }
    for name, options in task_options.items():
        app.task(name=name, shared=False, **options)(note.run)

    return app


if "TEST_CELERY_URL" in os.environ:
    from corgi.contrib.celery import etas, worker
    from corgi.contrib.jobs import process_client

    if "TEST_CELERY_ONLY_MARKS" in os.environ:
        from corgi.contrib.jobs.starts import Start  # earlier releases have none

        Start.acknowledge = lambda _: None
    worker.SCHEDULED_S = process_client.CLOSE_S = LONG_S
    etas.HELD_S_MAX = float(os.environ.get("TEST_CELERY_HELD_S", etas.HELD_S_MAX))
    session_s = float(os.environ["TEST_CELERY_SESSION_S"])
    app = create(os.environ["TEST_CELERY_URL"], os.environ["TEST_CELERY_BACKEND"], session_s)
