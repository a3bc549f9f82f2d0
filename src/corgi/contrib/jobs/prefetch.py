"""A prefetch limit that grows while a worker's tasks are short.

A framework's own limit suits long tasks. With short ones, the worker would spend most of its time waiting for a refill.
So it may hold as many tasks as it has finished in the last `WINDOW_S`. When they become slow or stall, the limit falls,
and the worker returns the tasks beyond it, so that other workers get them.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from corgi import CorgiError

WINDOW_S = 0.1
GROWN_MAX = 512
SLACK = 4  # a limit stays until it is this many times too high, because each change is a request per partition


class GrowingPrefetch:
    """The prefetch limit of one consumer.

    Args:
        least: The framework's limit.
        post: Calls a function in the client's thread.
        apply: Is called in that thread with each new limit.
    """

    def __init__(self, least: int, post: Callable[..., object], apply: Callable[[int], None]) -> None:
        self._least = self._limit = least
        self._post = post
        self._apply = apply
        self._finished = 0  # an estimate, since threads may lose an increment
        self._is_measuring = False

    def count_finished(self) -> None:
        """Count a finished task, in any thread."""
        self._finished += 1
        if not self._is_measuring:
            self._is_measuring = True
            with suppress(CorgiError):  # the client is closed
                self._post(self._begin_window)

    def _begin_window(self) -> None:
        asyncio.get_running_loop().call_later(WINDOW_S, self._end_window)

    def _end_window(self) -> None:
        finished, self._finished = self._finished, 0
        if (limit := next_limit(self._limit, self._least, finished)) != self._limit:
            self._limit = limit
            self._apply(limit)
        if finished:
            self._begin_window()
        else:
            self._is_measuring = False


def next_limit(limit: int, least: int, finished: int) -> int:
    """Return the limit after a window in which `finished` tasks have ended."""
    if limit // SLACK < finished < limit * 2:
        return limit
    return max(least, min(finished, GROWN_MAX))
