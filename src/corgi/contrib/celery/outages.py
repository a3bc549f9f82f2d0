"""How long calls wait for the cluster, and how they notice that it has been replaced."""

import asyncio
import time
from collections.abc import Awaitable, Callable

from celery import current_task

from corgi import Corgi, CorgiError
from corgi._internal import limits
from corgi.contrib import jobs
from corgi.contrib.private import celery as private

RECONNECT_S = 0.5  # how long a call outside a task waits for a node; Celery's default policy makes five such calls
POLL_S = 0.02
REPEAT_PAUSE_S = 0.2
ATTEMPT_FACTOR = 1.25  # the default policy makes four attempts, and a task waits for five times `publish_timeout`
COMMAND_S_MIN = 1.0  # how long a step of a remote control command may take, if its timeout is shorter

History = tuple[str, str]


def history_of(mq: Corgi) -> History:
    """Return a value that changes when offsets and declarations become void, because the cluster was replaced."""
    return mq.cluster, mq.incarnation


def patience_s(in_task_s: float) -> float:
    """Return how long the calling thread waits for a node. A web request must fail soon, but a task can wait."""
    return in_task_s if is_in_task() else RECONNECT_S


def attempt_s(publish_timeout_s: float) -> float:
    """Return how long one attempt of the calling thread to publish may last."""
    return ATTEMPT_FACTOR * publish_timeout_s if is_in_task() else publish_timeout_s


def command_timeout_s() -> float | None:
    """Return the limit of each step of a remote control command that awaits replies, or None for any other caller."""
    timeout_s = private.reply_timeout_s()
    return None if timeout_s is None else max(timeout_s, COMMAND_S_MIN)


def is_in_task() -> bool:
    return bool(current_task) and not current_task.request.is_eager


async def repeated[T](function: Callable[[], Awaitable[T]], for_s: float) -> T:
    """Repeat a call while it fails with a retryable error, for up to `for_s`.

    A node without a majority stays connected, so waiting for a node does not outlast that outage.
    """
    deadline = time.monotonic() + for_s
    while True:
        try:
            return await function()
        except CorgiError as error:
            if not error.retryable or error.code == "cluster-replaced" or time.monotonic() >= deadline:
                raise
        await asyncio.sleep(REPEAT_PAUSE_S)


def connecting_limit(client: jobs.ProcessClient, wait_s: float) -> limits.Limit:
    """Return the limit of a call that only waits for `reachable`."""
    return limits.whole_call(max(wait_s, client.connection.client_options.connect_timeout_s))


def request_limit(wait_s: float, limit: limits.Limit) -> limits.Limit:
    """Return the limit of a call that waits for `reachable`, and then sends requests within `limit`."""
    return limit._replace(total=wait_s)


async def reachable(client: jobs.ProcessClient, wait_s: float) -> Corgi:
    """Return the client once it has a connection to a node. Raises "unreachable" after `wait_s`."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            mq = await client.connected()
        except CorgiError as error:
            if not jobs.is_transient(error) or time.monotonic() >= deadline:
                raise
        else:
            if (reason := mq.connection_error) is None:
                return mq
            if time.monotonic() >= deadline:
                raise CorgiError("unreachable", reason.message, hint=reason.hint)
        await asyncio.sleep(POLL_S)
