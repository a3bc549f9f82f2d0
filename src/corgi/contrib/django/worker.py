"""The worker: threads that run tasks, store their status and send Django's task signals.

Invariant: a task is acknowledged only after its final status is stored. The backend waits out an outage for that.
"""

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

from corgi import CorgiError, Received
from corgi.contrib.django.backend import CorgiBackend
from corgi.contrib.django.framework import base, normalize_json, signals
from corgi.contrib.django.outbox.delays import remaining_wait_s
from corgi.contrib.django.outbox.relaying import RelayThread
from corgi.contrib.django.records import Record, record_of, result_of, update
from corgi.contrib.jobs import queue_topic
from corgi.contrib.jobs.contexts import run_in_copy
from corgi.contrib.jobs.endings import Ending, EndingsThread
from corgi.contrib.jobs.lifecycle import TaskEndedError
from corgi.contrib.jobs.workers import BlockingSource, current_task, lost_workers
from corgi.contrib.private import django as private

logger = logging.getLogger("corgi.django")
RECEIVE_S = 0.5  # how soon an idle thread notices a shutdown
TRACEBACK_CHARACTERS_MAX = 100_000


class Worker:
    """Runs tasks until ``stop`` is called, or with ``burst`` until none is waiting."""

    def __init__(self, backend: CorgiBackend, queues: Sequence[str], threads: int, *, burst: bool = False) -> None:
        self.id = uuid4().hex
        self._stopping = False
        self._backend = backend
        self._threads = threads
        self._burst = burst
        self._error: BaseException | None = None
        self._topics = [queue_topic(backend.prefix, name) for name in queues]
        self._source = BlockingSource(backend.client(), self._topics, threads, backend.worker_options)

    def run(self) -> None:
        """Return once the running tasks have finished. Raises CorgiError if the queues can no longer be read."""
        relay = None if self._backend.outbox is None else RelayThread(self._backend.outbox)
        try:
            while self._burst and relay is not None and not (self._stopping or relay.has_caught_up(RECEIVE_S)):
                pass  # tasks in the outbox are waiting too
            if self._backend.stored_outbox is not None:
                self._backend.stored_outbox.relay()
            self._run_threads()
        finally:
            if relay is not None:
                relay.stop()

    def stop(self) -> None:
        """Start no more tasks. A signal handler may call this."""
        self._stopping = True
        self._source.drain()

    def _run_threads(self) -> None:
        threads = [threading.Thread(target=self._work, name="corgi-worker", daemon=True) for _ in range(self._threads)]
        options = self._backend.worker_options
        endings = EndingsThread(self._backend.client(), lambda: self._topics, self._record_ending, options)
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        endings.stop()
        self._source.close()
        if isinstance(self._error, CorgiError):
            raise self._error
        if self._error is not None:  # it may be SystemExit(0)
            raise RuntimeError("a thread of the worker has failed") from self._error

    def _work(self) -> None:
        outbox = self._backend.stored_outbox
        is_flushed = False
        try:
            while not self._stopping:
                if self._burst and not self._source.ready(RECEIVE_S):
                    continue
                messages = self._source.receive(1, RECEIVE_S)
                is_idle = self._burst and not messages
                if is_idle and (outbox is None or is_flushed):
                    return
                is_flushed = is_idle and outbox is not None and outbox.relay().flush(RECEIVE_S)
                if messages and self._source.start(messages[0]):
                    run_in_copy(self._handle, messages[0])
        except BaseException as error:  # noqa: BLE001 - raised in the main thread
            self._error = error
            self.stop()
        finally:
            connections.close_all()

    def _record_ending(self, ending: Ending) -> None:
        """Fail a task that will not run, unless it has finished. Django has no status for a cancelled task."""
        record = self._backend.load(ending.task_id) if ending.task_id else None
        if record is None and not ending.was_running:  # its status has expired while it waited
            record = _record_in(ending.notice)
        if record is None or record["status"] == "SUCCESSFUL":
            return
        if record["status"] != "FAILED":
            errors = [*record["errors"], _described(ending.error)]
            record |= {"status": "FAILED", "errors": errors, "finished_at": timezone.now().isoformat()}
            self._backend.save(record)
        elif ending.was_running or not ending.was_interrupted:
            return
        try:
            result = result_of(record, self._backend.alias)
        except Exception:  # importing runs application code
            logger.exception("task %s cannot be loaded", ending.task_id)
            return
        try:
            raise ending.error
        except TaskEndedError:  # so that receivers see the exception
            signals.task_finished.send_robust(type(self._backend), task_result=result)
        finally:
            connections.close_all()

    def _handle(self, message: Received[bytes]) -> None:
        current_task.set(message)
        if wait_s := remaining_wait_s(self._backend.client(), message):
            self._source.settle(partial(message.postpone, wait_s))
            return
        close_old_connections()
        try:
            error = self._attempt(message)
            self._source.settle(message.ack if error is None else partial(message.reject, error))
        finally:
            close_old_connections()

    def _attempt(self, message: Received[bytes]) -> BaseException | None:
        """Run the task, and return its exception."""
        try:
            record: Record = json.loads(message.value or b"")
            task_id = str(record["id"])
            arguments = {"args": record["args"], "kwargs": record["kwargs"]}
        except (ValueError, KeyError, TypeError) as invalid:
            logger.error("offset %d of %s is not a Django task; dead-lettering it", message.offset, message.topic)
            return invalid
        if message.attempt > 1 or message.suspect:
            record = (self._backend.load(task_id) or record) | arguments
            if record.get("status") == "SUCCESSFUL":  # the previous worker died before its acknowledgement
                return None
        try:
            result = result_of(record, self._backend.alias)
        except Exception as unknown:  # importing runs application code
            logger.exception("task %s cannot be loaded", task_id)
            self._backend.save(record | {"status": "FAILED", "errors": [_described(unknown)]})
            return unknown
        if not message.exhausted:
            now = timezone.now()
            result.worker_ids.append(self.id)
            update(result, status=base.TaskResultStatus.RUNNING, last_attempted_at=now)
            update(result, started_at=result.started_at or now)
            self._backend.save(record_of(result))
        return self._execute(result, message, arguments)

    def _execute(self, result: Any, message: Received[bytes], arguments: Record) -> BaseException | None:
        sender, task = type(self._backend), result.task
        try:
            if message.exhausted:
                raise lost_workers(message)
            signals.task_started.send(sender, task_result=result)
            context = [base.TaskContext(task_result=result)] if task.takes_context else []
            value = normalize_json(task.call(*context, *result.args, **result.kwargs))
            update(result, status=base.TaskResultStatus.SUCCESSFUL, finished_at=timezone.now())
            private.set_return_value(result, value)
            self._save_ending(result, arguments)
        except BaseException as error:  # noqa: BLE001 - the task's failure, even if it calls sys.exit()
            path, text = _described(error)
            result.errors.append(base.TaskError(exception_class_path=path, traceback=text))
            update(result, status=base.TaskResultStatus.FAILED, finished_at=timezone.now())
            private.set_return_value(result, None)
            self._save_ending(result, arguments)
            signals.task_finished.send_robust(sender, task_result=result)  # here, so that receivers see the exception
            return error
        signals.task_finished.send_robust(sender, task_result=result)
        return None

    def _save_ending(self, result: Any, arguments: Record) -> None:
        """Store a result, unless this worker has lost its lease and another one has started the task."""
        stored = self._backend.load(result.id)
        if stored is None or len(stored["worker_ids"]) <= len(result.worker_ids):
            self._backend.save(record_of(result) | arguments)  # the task may have changed those of the result


def _record_in(notice: Received[bytes]) -> Record | None:
    try:
        record = json.loads(notice.value or b"")
    except ValueError:
        return None
    return record if isinstance(record, dict) and {"id", "status", "errors"} <= record.keys() else None


def _described(error: BaseException) -> tuple[str, str]:
    text = "".join(traceback.format_exception(error))[-TRACEBACK_CHARACTERS_MAX:]
    return f"{type(error).__module__}.{type(error).__qualname__}", text
