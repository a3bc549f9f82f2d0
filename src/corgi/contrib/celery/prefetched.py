"""The tasks that a worker has received and not started: dropping those that are withdrawn, and draining.

Celery keeps them in the prefork pool's semaphore, in the buckets of rate limits, and in ETA timers. A task in the queue
of the thread pool or the gevent pool stays there, and is skipped when its turn comes.
"""

import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import bootsteps, signals
from celery.worker import state

from corgi.contrib.celery.channel import Channel, Message
from corgi.contrib.private import celery as celery_private
from corgi.contrib.private import kombu as kombu_private


class Leases(bootsteps.StartStopStep):  # type: ignore[misc]
    """The step of a worker's consumer that connects its buffers to the channel."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        # An error here stops the worker. In a handler of `worker_init`, Celery would only log it.
        celery_private.check_worker(consumer)
        kombu_private.check()
        self._channel: Channel | None = None
        signals.worker_shutting_down.connect(self.stop)  # a running task may keep the worker from stopping its steps

    def start(self, consumer: Any) -> None:
        channel = consumer.task_consumer.channel
        if isinstance(channel, Channel):
            self._channel, channel.on_withdrawn = channel, partial(drop_withdrawn, consumer)

    def stop(self, *_: Any, **__: Any) -> None:
        if self._channel is not None:
            self._channel.drain()


def drop_withdrawn(consumer: Any) -> None:
    """Remove the withdrawn tasks from all of a worker's buffers. This runs in the consumer's thread."""
    if (semaphore := consumer.controller.semaphore) is not None:
        _remove(kombu_private.waiters_of(semaphore), lambda waiter: next(iter(waiter[1]), None))
    for bucket in consumer.task_buckets.values():
        if bucket:
            _remove(bucket.contents, lambda entry: entry[0])
    for timer in tuple(consumer.timer.queue):
        request = next(iter(timer.entry.args), None)
        if timer.eta > time.monotonic() and _is_withdrawn(request):
            timer.entry.args = ()  # a cancelled timer stays until it is due, also in `inspect scheduled`
            consumer.timer.cancel(timer if consumer.pool.is_green else timer.entry)
            consumer.qos.decrement_eventually()  # the timer would have
            forget(request)
    for request in filter(_is_withdrawn, tuple(state.reserved_requests)):
        forget(request)


def forget(request: Any) -> None:
    """Remove a task from the worker's state. The task's next delivery, which has the same id, may be there already."""
    current = state.requests.get(request.id)
    state.task_ready(request)
    if current is not None and current is not request:
        state.requests[request.id] = current


def _remove(entries: deque[Any], request_of: Callable[[Any], Any]) -> None:
    for _ in range(len(entries)):
        entry = entries.popleft()
        if _is_withdrawn(request := request_of(entry)):
            forget(request)
        else:
            entries.append(entry)


def _is_withdrawn(request: Any) -> bool:
    message = getattr(request, "message", None)
    return isinstance(message, Message) and not message.check_lease()
