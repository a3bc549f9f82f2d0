"""The calls of programs that use a task framework. ``peers.py`` measures their workers."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import dramatiq
from celery import Celery

import corgi
from corgi.contrib import dramatiq as corgi_dramatiq
from corgi.contrib import taskiq as corgi_taskiq
from operations.bench import Bench, case
from operations.calls import each


def add(first: int, second: int) -> int:
    return first + second


@case(500)
async def adapters(b: Bench, _mq: corgi.Corgi, n: int) -> None:
    url = f"corgi://{b.cluster['native']}"

    def measure(name: str, send: Callable[[int], Any]) -> list[Any]:
        send(-1)  # it connects, and creates the queue
        with b.row(name, n):
            return [send(i) for i in range(n)]

    def blocking() -> None:
        with Celery("tasks", broker=url, backend=url) as celery:
            task = celery.task(add)
            results = measure("celery delay", lambda i: task.delay(i, 1))
            measure("celery countdown", lambda i: task.apply_async((i, 1), countdown=3600))
            with b.row("celery state, pending", n):
                assert {result.state for result in results} == {"PENDING"}
        with contextlib.closing(corgi_dramatiq.CorgiBroker(url)) as broker:
            actor = dramatiq.actor(add, broker=broker)
            measure("dramatiq send", lambda i: actor.send(i, 1))
            measure("dramatiq send, delay", lambda i: actor.send_with_options(args=(i, 1), delay=3_600_000))

    await asyncio.to_thread(blocking)
    broker = corgi_taskiq.CorgiBroker(url).with_result_backend(corgi_taskiq.CorgiResultBackend(url))
    task = broker.register_task(add, task_name="add")
    await broker.startup()
    with b.row("taskiq kiq", n):
        sent = await each(n, lambda i: task.kiq(i, 1))
    with b.row("taskiq is_ready, pending", n):
        await each(sent, lambda one: one.is_ready())
    await broker.shutdown()
