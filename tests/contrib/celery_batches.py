"""Tasks for a worker whose batches of results a test counts, holds back or refuses, through files in a folder."""

import asyncio
import os
import signal
from pathlib import Path
from typing import Any

from celery import signals
from celery_tasks import app

from corgi import CorgiError
from corgi.contrib.celery import channel, solo
from corgi.contrib.jobs import ResultStore
from corgi.contrib.jobs.pending_results import PendingResults
from waiting import PATIENCE_S, eventually

FOLDER = Path(os.environ["TEST_CELERY_FOLDER"])
_put_many_new, _put, _wait = ResultStore.put_many_new, ResultStore.put, PendingResults.wait


def note(file: str, text: object) -> None:
    with (FOLDER / file).open("a") as lines:
        print(text, file=lines)


async def held(store: ResultStore, mq: Any, items: Any, **options: Any) -> set[int]:
    if (task := asyncio.current_task()) and task.get_coro().__name__ == "_store_batch":
        note("batches", len(items))
        await eventually(lambda: not (FOLDER / "hold").exists())
        if (FOLDER / "refuse").exists():
            return set(range(len(items)))
    return await _put_many_new(store, mq, items, **options)


async def refusing(store: ResultStore, mq: Any, key: Any, value: bytes, **options: Any) -> int:
    if b'"result": "bad"' in value:
        raise CorgiError("invalid-argument", "not this one")
    return await _put(store, mq, key, value, **options)


def noted_wait(pending: PendingResults, *arguments: Any, **options: Any) -> None:
    note("waits", "")
    _wait(pending, *arguments, **options)


ResultStore.put_many_new, ResultStore.put, PendingResults.wait = held, refusing, noted_wait
channel.RESULTS_WAIT_S = float(os.environ.get("TEST_RESULTS_WAIT_S", "0.1"))
signals.worker_shutdown.connect(lambda **_: note("stopped", ""), weak=False)
solo.SHORT_S = PATIENCE_S
channel.Channel.is_busy = True  # otherwise it depends on when tasks arrive


@app.task(name="plain", acks_late=True, bind=True)
def plain(self: Any, value: Any, *_: Any) -> Any:
    assert self.request.delivery_info.keys() <= {"exchange", "routing_key", "priority", "redelivered", "corgi_job"}
    note("runs", self.request.id)
    return value


@app.task(name="crashes", acks_late=True)
def crashes() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="early")
def early(value: Any) -> Any:
    return value


@app.task(name="hooked", acks_late=True, after_return=lambda *_: None)
def hooked(value: Any) -> Any:
    return value


@app.task(name="connects", acks_late=True)
def connects(value: Any) -> Any:
    signals.task_success.connect(lambda **_: None, weak=False)
    return value


@app.task(name="reads", acks_late=True)
def reads(task_id: str) -> str:
    note("runs", "reads")
    return str(app.AsyncResult(task_id).state)


@app.task(name="sends", acks_late=True)
def sends(_task_id: str) -> None:
    note("runs", "sends")
    early.delay(0)
    note("runs", "has sent")
