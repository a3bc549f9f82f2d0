"""Publishing tasks and receiving them, for frameworks whose workers handle one message at a time per thread."""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.consume.received import Received
from corgi.client.consume.receiver import Receiver
from corgi.client.corgi import Corgi
from corgi.contrib.jobs.names import GROUP
from corgi.contrib.jobs.process_client import ProcessClient
from corgi.contrib.jobs.topics import creating, ensure_queue

CRASHES_DEFAULT = 5  # a task is dead-lettered after this many of its workers have died
PREFETCH_MAX = 10_000
HEADER_CHARACTERS_MAX = 500

_brief = reprlib.Repr()
_brief.maxstring = _brief.maxother = 100
_brief.maxdict = _brief.maxlist = _brief.maxtuple = 10


class WorkerLostError(Exception):
    """The task's worker died during each of its attempts."""


def lost_workers(message: Received[Any]) -> WorkerLostError:
    """Return the error of an exhausted message."""
    return WorkerLostError(f"the task's worker died or lost its session in each of {message.attempt - 1} attempts")


def task_headers(name: str, task_id: str, args: object = (), kwargs: object = None) -> dict[str, bytes | None]:
    """Return the headers with which traces find a task and the console shows it. They have Celery's names."""
    texts = {"task": name, "id": task_id, "argsrepr": _brief.repr(args), "kwargsrepr": _brief.repr(kwargs or {})}
    return {header: text[:HEADER_CHARACTERS_MAX].encode(errors="backslashreplace") for header, text in texts.items()}


async def publish_task(mq: Corgi, topic: str, body: bytes, **options: Any) -> None:
    """Store a task durably, creating its queue if necessary. `options` are those of `Corgi.publish`."""
    await creating(lambda: mq.publish(topic, body, **options), lambda: ensure_queue(mq, topic))


async def open_receiver(mq: Corgi, topics: Sequence[str], prefetch: int, crashes: int) -> Receiver[bytes]:
    """Return a ready receiver that also delivers exhausted messages, so that their results can be marked as failed."""
    for topic in topics:
        await ensure_queue(mq, topic)
    receiver = mq.receiver(
        topics, group=GROUP, prefetch=min(prefetch, PREFETCH_MAX), attempts=crashes, deliver_exhausted=True
    )
    return await receiver.__aenter__()


class BlockingReceiver:
    """A receiver in a `ProcessClient`, for any thread or greenlet."""

    def __init__(self, client: ProcessClient, topics: Sequence[str], prefetch: int, crashes: int) -> None:
        self._client = client
        self._receiver = client.call(lambda mq: open_receiver(mq, topics, prefetch, crashes))

    def receive(self, limit: int, timeout_s: float) -> list[Received[bytes]]:
        return self._client.call(lambda _: self._receiver.receive(limit, timeout_s))

    def settle(self, call: Callable[[], object]) -> None:
        """Call methods of a message without waiting. If the client is closed, the message is redelivered."""
        with suppress(CorgiError):
            self._client.post(call)

    def close(self) -> None:
        """Store the pending settlements, and return all other messages."""
        with suppress(CorgiError):
            self._client.call(lambda _: self._receiver.close())
