"""The Celery application."""

from celery import Celery
from celery.result import AsyncResult
from contract_task import SENDERS, URL, perform
from contract_terms import ATTEMPTS, LONG_S, QUICK
from kombu.exceptions import OperationalError

import corgi.contrib.celery  # noqa: F401 - registers the URLs

ERRORS = OperationalError
app = Celery("contract", broker=URL, backend=URL)
app.conf.update(broker_transport_options={"attempts": ATTEMPTS}, task_acks_late=True, task_reject_on_worker_lost=True)
if QUICK:
    app.conf.update(broker_connection_timeout=LONG_S, worker_proc_alive_timeout=LONG_S)
task = app.task(perform)


def send(queue: str, name: str, key: str | None = None, priority: int = 0, expires_s: int | None = None) -> AsyncResult:
    headers = None if key is None else {"corgi_key": key}
    return task.apply_async((name,), queue=queue, headers=headers, priority=priority, expires=expires_s)


SENDERS.append(send)


def outcome(result: AsyncResult) -> str | None:
    return ("failed" if result.failed() else result.result) if result.ready() else None
