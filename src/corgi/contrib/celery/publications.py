"""Storing a message once, however often Kombu retries its publish.

A publish that times out may still be stored, so a retry must not send the message again. The first attempt therefore
continues in the background, where the SDK resends it idempotently, and the retry waits for that attempt.

Such a message is stored when the cluster returns, even if its caller has given up. To keep those cases rare, nothing
new is sent to a topic while an earlier message to it is overdue. A task's retry is, because a full disk or queue may
accept it while it refuses that message.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable

from kombu.exceptions import OperationalError

from corgi import CorgiError
from corgi.contrib import jobs
from corgi.contrib.celery.records import Envelope

SENDING_S = 86_400.0  # how long a message is resent
OVERDUE_S = 4.0
KEPT_S = 3_600.0  # how long the outcome of an interrupted publish waits for its retry


class Publication:
    """One call of `Producer.publish`, with its retries.

    Attributes:
        is_retry: Whether the message is the retry of the task that sends it.
        wait_s: How long the current attempt waits for a node, or for overdue messages.
        direct: A direct publish that a background task must continue, with its topic.
        sends: The background task for each destination topic.
        changed_at: When an attempt or a background task last ended.
    """

    __slots__ = ("changed_at", "direct", "is_retry", "message", "sends", "wait_s")

    def __init__(self, message: Envelope) -> None:
        self.message = message
        self.is_retry = False
        self.wait_s = self.changed_at = 0.0
        self.direct: tuple[str, Callable[[float], Awaitable[object]]] | None = None
        self.sends: dict[str, asyncio.Task[CorgiError | None]] = {}


class Publications:
    """The unfinished publishes of a process."""

    def __init__(self, client: jobs.ProcessClient) -> None:
        self._client = client
        self._interrupted: dict[int, Publication] = {}
        self._sending: dict[str, dict[asyncio.Task[CorgiError | None], float]] = {}  # start times, by topic

    # In the caller's thread

    def resume(self, message: Envelope) -> Publication:
        """Return the publication that a message retries, or a new one."""
        earlier = self._interrupted.pop(_identity(message), None) if self._interrupted else None
        if earlier is not None and (earlier.message.body, earlier.message.route) == (message.body, message.route):
            return earlier
        return Publication(message)

    def is_interrupted(self, message: Envelope) -> bool:
        """Return whether an earlier attempt to publish a message may have stored it, or may still do so."""
        earlier = self._interrupted.get(_identity(message))
        return earlier is not None and earlier.message.body == message.body

    def interrupt(self, publication: Publication, *, may_be_running: bool) -> None:
        """Keep a publication whose attempt has failed, if it has sent anything or may still do so."""
        now = publication.changed_at = time.monotonic()
        if not (publication.sends or publication.direct or may_be_running):
            return
        for key, old in list(self._interrupted.items()):
            if old.changed_at < now - KEPT_S and all(send.done() for send in old.sends.values()):
                self._interrupted.pop(key, None)
        self._interrupted[_identity(publication.message)] = publication

    def is_idle(self, publication: Publication, topic: str) -> bool:
        """Return whether a publication has sent nothing, and no other message to its topic is under way."""
        return not (publication.sends or publication.direct or topic in self._sending)

    # In the client's thread

    def continue_direct(self, publication: Publication) -> None:
        """Make a direct publish that is not confirmed the publication's background task for its topic."""
        if publication.direct is not None:
            _ = self._start(publication, *publication.direct, SENDING_S)
            publication.direct = None

    async def send_once(self, publication: Publication, topic: str, send: Callable[[float], Awaitable[object]]) -> None:
        """Call `send` with its timeout, unless an earlier attempt has, and wait for the outcome.

        Raises:
            CorgiError: The message was not stored in the topic.
            OperationalError: It will never be known whether it was stored. Kombu does not retry this.
        """
        task = publication.sends.get(topic)
        if not publication.is_retry and (task is None or not task.done()):
            await self._wait_for_overdue(topic, publication.wait_s)
        if task is None:
            task = self._start(publication, topic, send, SENDING_S)
        if (error := await asyncio.shield(task)) is None:
            return
        if error.in_doubt and error.code != "cluster-replaced":
            raise OperationalError(str(error)) from error
        del publication.sends[topic]
        raise error

    def _start(
        self, publication: Publication, topic: str, send: Callable[[float], Awaitable[object]], timeout_s: float
    ) -> asyncio.Task[CorgiError | None]:
        task = publication.sends[topic] = self._client.spawn(self._send(publication, topic, send, timeout_s))
        self._sending.setdefault(topic, {})[task] = time.monotonic()
        return task

    async def _wait_for_overdue(self, topic: str, wait_s: float) -> None:
        """Wait until no message to a topic is overdue. Raises "timeout" after `wait_s`."""
        deadline = time.monotonic() + wait_s
        while sending := self._sending.get(topic):
            (oldest, started), now = next(iter(sending.items())), time.monotonic()
            if now - started < OVERDUE_S:
                return
            if now >= deadline:
                text = f"the cluster has not confirmed an earlier message to {topic!r} for {now - started:.0f} s"
                raise CorgiError("timeout", text, hint="see: corgi status", in_doubt=False)
            await asyncio.wait((oldest,), timeout=deadline - now)

    async def _send(
        self, publication: Publication, topic: str, send: Callable[[float], Awaitable[object]], timeout_s: float
    ) -> CorgiError | None:
        started = time.monotonic()
        try:
            await send(timeout_s)
        except CorgiError as error:
            if not error.in_doubt or time.monotonic() - started < timeout_s - 1:
                return error
            return CorgiError("outcome-unknown", f"the message may be stored or not: {error.message}", hint=error.hint)
        finally:
            publication.changed_at = time.monotonic()
            sending = self._sending[topic]
            sending.pop(asyncio.current_task())  # type: ignore[arg-type]
            if not sending:
                del self._sending[topic]
        return None


def _identity(message: Envelope) -> int:
    """Return the identity of an object that each publish creates, and that its retries share.

    Kombu's retries share the properties. Those of Celery, for the callbacks of a task, share only the task's headers.
    """
    return id(message.headers if "task" in message.headers else message.properties)
