"""File operations whose result the event loop needs at once, with a limit on how long a hung disk can block it."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

WAIT_S = 1.0  # a disk that is merely slow must not reach this


class BoundedWait:
    """Runs one operation at a time in a thread, which starts on first use."""

    def __init__(self, name: str) -> None:
        self._thread = ThreadPoolExecutor(1, name)
        self._latest: Future[Any] | None = None

    def call[T](self, operation: Callable[[], T]) -> T:
        """Return or raise the outcome of ``operation``.

        Raises:
            TimeoutError: It has not finished within WAIT_S, and may still take effect. Until it has finished, later
                calls raise this at once, and their operations do not run.
        """
        if self._latest is not None and not self._latest.done():
            raise TimeoutError
        future = self._thread.submit(operation)
        self._latest = future
        return future.result(WAIT_S)

    def close(self) -> None:
        """Wait for the operation in progress."""
        self._thread.shutdown()
