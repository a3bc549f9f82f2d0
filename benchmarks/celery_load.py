"""The Celery application of ``celery_brokers.py``. Its settings are the same for every broker."""

from __future__ import annotations

import os
import time

from celery import Celery

import corgi.contrib.celery  # noqa: F401 - registers corgi://

SESSION_TIMEOUT_S = 1.0  # only for the long task; all other runs have the default


def create(url: str, queue: str, session_timeout_s: float = 10.0) -> Celery:
    app = Celery("load", broker=url, set_as_current=False)
    app.conf.update(
        task_default_queue=queue,
        task_default_queue_type="quorum",  # only RabbitMQ reads this and confirm_publish
        broker_transport_options={"confirm_publish": True, "session_timeout": session_timeout_s},
        task_ignore_result=True,
    )
    app.task(name="note", shared=False)(note)
    app.task(name="note_late", shared=False, acks_late=True)(note)
    return app


def note(number: int, seconds: float = 0.0) -> None:
    """Log the start of a task in the file that the benchmark reads."""
    descriptor = os.open(os.environ["LOAD_LOG"], os.O_WRONLY | os.O_APPEND)
    os.write(descriptor, b"%d %f\n" % (number, time.monotonic()))
    os.close(descriptor)
    if seconds:
        time.sleep(seconds)


if "LOAD_URL" in os.environ:
    app = create(os.environ["LOAD_URL"], os.environ["LOAD_QUEUE"], float(os.environ["LOAD_SESSION_S"]))
