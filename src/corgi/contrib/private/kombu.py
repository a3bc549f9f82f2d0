"""The private attributes of Kombu that a Celery worker uses."""

from collections import deque
from typing import Any

from kombu.asynchronous.semaphore import LaxBoundedSemaphore

from corgi.contrib.private.checks import require


def check() -> None:
    """Raise CorgiError "unsupported-version" if an attribute is missing."""
    require("Kombu", LaxBoundedSemaphore(1), "_waiting", tested="5.5 to 5.7")


def waiters_of(semaphore: Any) -> deque[Any]:
    """Return a semaphore's own queue. Each entry is a callback, its arguments and its keyword arguments."""
    waiters: deque[Any] = semaphore._waiting
    return waiters
