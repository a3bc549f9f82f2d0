"""The worker: threads that run tasks, store their status and send Django's task signals.

Invariant: a task is acknowledged only after its final status is stored.
"""

from __future__ import annotations

import json
import logging
import threading
import traceback
from collections.abc import Sequence
from functools import partial
from typing import Any
from uuid import uuid4

from django.db import close_old_connections, connections
from django.utils import timezone

from corgi.base.errors import CorgiError
from corgi.client.consume.received import Received
from corgi.contrib.django.backend import CorgiBackend
from corgi.contrib.django.framework import base, normalize_json, signals
from corgi.contrib.django.records import Record, record_of, result_of, update
from corgi.contrib.jobs import queue_topic
from corgi.contrib.jobs.workers import BlockingReceiver, lost_workers

logger = logging.getLogger("corgi.django")
RECEIVE_S = 0.5  # how soon an idle thread notices a shutdown
SAVE_RETRY_S = 1.0
TRACEBACK_CHARACTERS_MAX = 100_000


class Worker:
    """Runs tasks until ``stop`` is set, or with ``burst`` until none is waiting."""

    def __init__(self, backend: CorgiBackend, queues: Sequence[str], threads: int, *, burst: bool = False) -> None:
        self.id = uuid4().hex
        self.stop = threading.Event()
        self._backend = backend
        self._threads = threads
        self._burst = burst
        self._error: CorgiError | None = None
        topics = [queue_topic(backend.prefix, name) for name in queues]
        self._receiver = BlockingReceiver(backend.client(), topics, threads, backend.settings["CRASHES"])

    def run(self) -> None:
        """Return once the running tasks have finished. Raises CorgiError if the queues can no longer be read."""
        threads = [threading.Thread(target=self._work, name="corgi-worker", daemon=True) for _ in range(self._threads)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self._receiver.close()
        if self._error is not None:
            raise self._error

    def _work(self) -> None:
        try:
            while not self.stop.is_set():
                messages = self._receiver.receive(1, RECEIVE_S)
                if self.stop.is_set() or (self._burst and not messages):
                    return  # closing the receiver returns the message
                for message in messages:
                    self._handle(message)
        except CorgiError as error:
            self._error = error
            self.stop.set()
        finally:
            connections.close_all()

    def _handle(self, message: Received[bytes]) -> None:
        close_old_connections()
        try:
            error = self._attempt(message)
        except CorgiError as outage:
            if not outage.retryable:
                raise
            logger.warning("a task's status cannot be read or stored, so it will be delivered again: %s", outage)
            self._receiver.settle(message.release)
        else:
            self._receiver.settle(message.ack if error is None else partial(message.reject, error))
        finally:
            close_old_connections()

    def _attempt(self, message: Received[bytes]) -> BaseException | None:
        """Run the task, and return its exception."""
        try:
            record: Record = json.loads(message.value or b"")
            task_id = str(record["id"])
        except (ValueError, KeyError, TypeError) as invalid:
            logger.error("offset %d of %s is not a Django task; dead-lettering it", message.offset, message.topic)
            return invalid
        if message.attempt > 1:
            record = self._backend.load(task_id) or record
            if record.get("status") == "SUCCESSFUL":  # the previous worker died before its acknowledgement
                return None
        try:
            result = result_of(record, self._backend.alias)
        except Exception as unknown:  # importing runs application code
            logger.exception("task %s cannot be loaded", task_id)
            self._save(record | {"status": "FAILED", "errors": [_described(unknown)]})
            return unknown
        if not message.exhausted:
            now = timezone.now()
            result.worker_ids.append(self.id)
            update(result, status=base.TaskResultStatus.RUNNING, last_attempted_at=now)
            update(result, started_at=result.started_at or now)
            self._backend.save(record_of(result))
        return self._execute(result, message)

    def _execute(self, result: Any, message: Received[bytes]) -> BaseException | None:
        sender, task = type(self._backend), result.task
        try:
            if message.exhausted:
                raise lost_workers(message)
            signals.task_started.send(sender, task_result=result)
            context = [base.TaskContext(task_result=result)] if task.takes_context else []
            value = normalize_json(task.call(*context, *result.args, **result.kwargs))
            update(result, status=base.TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=value)
            self._save(record_of(result))
        except BaseException as error:  # the task's failure, even if it calls sys.exit()
            if result.status == base.TaskResultStatus.SUCCESSFUL and getattr(error, "retryable", False):
                raise  # the task succeeded, but the worker is stopping during an outage
            path, text = _described(error)
            result.errors.append(base.TaskError(exception_class_path=path, traceback=text))
            update(result, status=base.TaskResultStatus.FAILED, finished_at=timezone.now(), _return_value=None)
            self._save(record_of(result))
            signals.task_finished.send_robust(sender, task_result=result)  # here, so that receivers see the exception
            return error
        signals.task_finished.send_robust(sender, task_result=result)
        return None

    def _save(self, record: Record) -> None:
        """Store a final status. An outage is waited out, because giving up would run the task again."""
        while True:
            try:
                self._backend.save(record)
                return
            except CorgiError as error:
                if not error.retryable or self.stop.wait(SAVE_RETRY_S):
                    raise
                logger.warning("the result of task %s is not stored yet: %s", record["id"], error)


def _described(error: BaseException) -> tuple[str, str]:
    text = "".join(traceback.format_exception(error))[-TRACEBACK_CHARACTERS_MAX:]
    return f"{type(error).__module__}.{type(error).__qualname__}", text
