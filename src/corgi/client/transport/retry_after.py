"""The pause that a server requests with ``Retry-After`` (RFC 9110, section 10.2.3)."""

import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from math import ceil, inf
lazy from email.utils import mktime_tz, parsedate_tz

from corgi.base.errors import CorgiError

PAUSE_S_MAX = 900.0  # a wrong header must not lock a client out for days
JITTER = 0.5  # a pause is up to this share longer, so that a fleet does not return at one moment
BUSY_STATUSES = (429, 503)


class BusyError(CorgiError):
    """An "unreachable" error of a server that wants no request for ``pause_s``."""

    def __init__(self, url: str, pause_s: float) -> None:
        message = f"{url} is busy, and wants no request for {ceil(pause_s)} s"
        super().__init__("unreachable", message, hint="try again later, or raise the provider's rate limit")
        self.pause_s = pause_s


class Pause:
    """Keeps requests away from a busy server. Any thread may use it."""

    def __init__(self) -> None:
        self._until = -inf

    @contextmanager
    def observed(self, url: str) -> Iterator[None]:
        """Raise BusyError during a pause, and begin one if the block raises that."""
        if (left_s := self._until - time.monotonic()) > 0:
            raise BusyError(url, left_s)
        try:
            yield
        except BusyError as error:
            self._until = max(self._until, time.monotonic() + error.pause_s)
            raise


def requested_pause_s(retry_after: str, date: str = "") -> float:
    """Return the pause for a response's headers, with jitter, or 0 if they request none.

    A date is compared with the response's ``Date``, so that this machine needs no correct clock.
    """
    retry_after = retry_after.strip()
    if retry_after.isascii() and retry_after.isdigit():
        seconds = float(retry_after)
    else:
        seconds = _timestamp(retry_after) - (_timestamp(date) or time.time())
    return min(max(seconds, 0), PAUSE_S_MAX) * random.uniform(1, 1 + JITTER)


def _timestamp(date: str) -> float:
    """Return an HTTP date in seconds since the epoch, or 0 if it is invalid."""
    try:
        parts = parsedate_tz(date)
        return 0 if parts is None else float(mktime_tz(parts))
    except ValueError, OverflowError, IndexError:
        return 0
