"""The time limits of blocking calls, which the caller's thread enforces if the client's thread cannot.

A limit holds its durations as the caller gave them. They are parsed only once a call has waited for a while, so a call
that returns at once pays nothing for them, and the asynchronous method reports an invalid one.
"""

import math
from collections.abc import Callable, Sized
from enum import Enum
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, seconds
from corgi.client.core.options import ClientOptions


class Timeout(Enum):
    """One of a client's timeouts. The value is its field in ``ClientOptions``."""

    CONNECT = "connect_timeout_s"
    REQUEST = "request_timeout_s"
    PUBLISH = "publish_timeout_s"


class Limit(NamedTuple):
    """When a caller gives up: once the call has lasted for ``total``, and has made no progress for ``stall``.

    Attributes:
        total: The limit of the whole call. None waits without a limit.
        stall: The limit of each step, such as one of many requests, from the start of that step.
        progress: Returns a value that changes with each step. By default, a responsive event loop counts as progress,
            because it enforces the call's timeouts.
        runs_callers_code: Whether the call runs the caller's iterator or function, whose time does not count.
        cleans_up: Whether the call releases something, and so must still run after its caller has given up.
        is_strict: Whether the caller gives up after exactly ``total``, a number of seconds, regardless of progress.
    """

    total: Duration | Timeout | None = 0
    stall: Duration | Timeout = 0
    progress: Callable[[], object] | None = None
    runs_callers_code: bool = False
    cleans_up: bool = False
    is_strict: bool = False


UNLIMITED = Limit(total=None)
CONNECTING = Limit(total=Timeout.CONNECT)
REQUESTS = Limit(stall=Timeout.REQUEST)
PUBLISHES = Limit(stall=Timeout.PUBLISH)
CLOSING = Limit(stall=Timeout.REQUEST, cleans_up=True)
FLUSH_AND_CLOSE = Limit(stall=Timeout.PUBLISH, cleans_up=True)
_ONE_PUBLISH = Limit(total=Timeout.PUBLISH)


def whole_call(timeout: Duration | None) -> Limit:
    """Return the limit of a call whose ``timeout`` covers all of it. None is unlimited."""
    return Limit(total=timeout)


def each_request(timeout: Duration) -> Limit:
    """Return the limit of a call that passes ``timeout`` to each of its requests."""
    return Limit(stall=timeout)


def one_publish(timeout: Duration | None) -> Limit:
    """Return the limit of a publish. None stands for the client's ``publish_timeout``."""
    return _ONE_PUBLISH if timeout is None else Limit(total=timeout)


def long_poll(wait: Duration | None) -> Limit:
    """Return the limit of a request that a node holds for up to ``wait``."""
    return REQUESTS if wait is None else Limit(total=wait, stall=Timeout.REQUEST)


def answered_within(timeout_s: float, progress: Callable[[], object] = lambda: None) -> Limit:
    """Return the limit of a call that has no timeout of its own, so that it also ends if the cluster is silent."""
    return Limit(total=max(timeout_s, 0) if timeout_s < math.inf else None, progress=progress)


def at_most(timeout_s: float) -> Limit:
    """Return the limit of a call that ends after this time, whatever it does."""
    return Limit(total=timeout_s, is_strict=True)


def evaluating(argument: object, limit: Limit) -> Limit:
    """Return the limit of a call that iterates over ``argument`` or calls it, in the client's thread."""
    if argument is None or isinstance(argument, Sized):
        return limit
    return limit._replace(runs_callers_code=True)


def limit_s(duration: Duration | Timeout | None, options: ClientOptions | None) -> float:
    """Convert a part of a limit to seconds. Without a client's options, a ``Timeout`` is infinite."""
    if isinstance(duration, Timeout):
        return math.inf if options is None else float(getattr(options, duration.value))
    if duration is None:
        return math.inf
    if isinstance(duration, float | int):
        return duration
    try:
        return seconds(duration, zero=True)
    except CorgiError:  # the call raises this as soon as it runs
        return 0.0
