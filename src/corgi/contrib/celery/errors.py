"""Corgi's errors as Kombu and Celery expect them."""

from __future__ import annotations

import kombu.exceptions

from corgi.base.errors import CorgiError

_LOST = frozenset(("closed", "outcome-unknown", "timeout", "unreachable"))


class ClusterUnavailable(kombu.exceptions.ConnectionError):  # type: ignore[misc]
    """A failure that may pass. Celery retries it as its settings say, and then raises `OperationalError`."""

    def __str__(self) -> str:
        return str(self.reply_text)


def is_transient(error: BaseException) -> bool:
    """Return whether a later attempt may succeed."""
    return isinstance(error, CorgiError) and (error.retryable or error.code in _LOST)


def translated(error: CorgiError) -> Exception:
    """Return the exception for Kombu. A caller's mistake stays a `CorgiError`, so that it is not retried."""
    return ClusterUnavailable(str(error)) if is_transient(error) else error
