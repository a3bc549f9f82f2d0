"""The calls of a blocking client that try the direct path first, and otherwise run in the event loop (ADR 86)."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from corgi.client.arguments import seconds
from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.corgi import Corgi
from corgi.client.messages import Receipt
from corgi.client.publish.direct import Handover, continuing
from corgi.client.publish.publishing import Value, direct_publisher_of
from corgi.client.publish.timers import Timer
from corgi.client.results.job import SubmittedJob

_DIRECT_OPTIONS = {"key", "headers", "priority", "timeout"}


class DirectCalls:
    def __init__(self, thread: LoopThread, mq: Corgi) -> None:
        self._thread = thread
        self._mq = mq
        self._publisher = direct_publisher_of(mq)

    def publish(self, topic: str, value: Value, options: Mapping[str, Any]) -> Receipt | Timer:
        sent = self._send(topic, value, options) if self._is_plain(options) else None
        if isinstance(sent, Receipt):
            return sent
        as_usual: Callable[[], Awaitable[Receipt | Timer]] = partial(self._mq.publish, topic, value, **options)
        return self._continue(sent, lambda receipt: receipt, as_usual, options)

    def submit(self, topic: str, value: Value, options: Mapping[str, Any]) -> SubmittedJob[bytes]:
        as_usual = partial(self._mq.submit, topic, value, **options)
        headers, priority = options.get("headers"), options.get("priority")
        job = self._mq._submitter.prepare(topic, headers, priority) if self._is_plain(options) else None
        if job is None:
            return self._thread.call(as_usual, limits.one_publish(options.get("timeout")))
        sent = self._send(topic, value, {**options, "headers": job.headers, "priority": None})
        return job.stored(sent) if isinstance(sent, Receipt) else self._continue(sent, job.stored, as_usual, options)

    def _is_plain(self, options: Mapping[str, Any]) -> bool:
        return options.keys() <= _DIRECT_OPTIONS and self._thread.calls.is_available

    def _send(self, topic: str, value: Value, options: Mapping[str, Any]) -> Receipt | Handover | None:
        key, headers, priority = options.get("key"), options.get("headers"), options.get("priority")
        return self._publisher.publish(topic, value, key, headers, priority, _timeout_s(options))

    def _continue[T](
        self,
        sent: Handover | None,
        stored: Callable[[Receipt], T],
        as_usual: Callable[[], Awaitable[T]],
        options: Mapping[str, Any],
    ) -> T:
        """Wait in the event loop for a message that was sent, or else make the usual call there."""

        async def finish() -> T:
            receipt = None if sent is None else await sent.receipt(_timeout_s(options))
            return await as_usual() if receipt is None else stored(receipt)

        with continuing(sent):
            return self._thread.call(finish, limits.one_publish(options.get("timeout")))


def _timeout_s(options: Mapping[str, Any]) -> float | None:
    timeout = options.get("timeout")
    return None if timeout is None else seconds(timeout, "timeout")
