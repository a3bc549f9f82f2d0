"""``Future``, the result of an operation that has started, which a coroutine of the ``driver`` can await.

Unlike those of asyncio, its callbacks run at once, so a coroutine continues exactly where a callback would have run.
"""

from collections.abc import Callable, Generator, Iterable
from typing import Any, cast

from corgi.base.errors import CorgiError, error_from_number


class Future[T]:
    """A value or an exception that arrives later. The first one counts, and later ones are ignored."""

    __slots__ = ("_callbacks", "_value", "done", "error")

    def __init__(self) -> None:
        self.done = False
        self.error: Exception | None = None
        self._value: T | None = None
        self._callbacks: list[Callable[[Future[T]], object]] = []

    def resolve(self, value: T) -> None:
        if not self.done:
            self._value = value
            self._notify()

    def fail(self, error: Exception) -> None:
        if not self.done:
            self.error = error
            self._notify()

    def finish(self: Future[None], error: int = 0, text: str = "") -> None:
        """Fail with this error number, or succeed if it is 0. Pass it where a callback receives both."""
        if error:
            self.fail(error_from_number(error, text))
        else:
            self.resolve(None)

    def when_done(self, callback: Callable[[Future[T]], object]) -> None:
        """Call ``callback`` with this future once it is done, which may be now."""
        if self.done:
            callback(self)
        else:
            self._callbacks.append(callback)

    def result(self) -> T:
        """Return the value, or raise the exception."""
        assert self.done
        if self.error is None:
            return cast("T", self._value)
        if type(self.error) is CorgiError:
            raise self.error.copy()  # several coroutines may await it, and each raise extends the traceback
        raise self.error

    def __await__(self) -> Generator[Future[T], None, T]:
        yield self
        return self.result()

    def _notify(self) -> None:
        self.done = True
        callbacks = self._callbacks
        self._callbacks = []
        for callback in callbacks:
            callback(self)


def all_done(futures: Iterable[Future[Any]]) -> Future[None]:
    """Return a future that is done when all of ``futures`` are. It fails with the exception that arrived first."""
    joined: Future[None] = Future()
    pending = dict.fromkeys(futures)
    errors: list[Exception] = []

    def on_done(future: Future[Any]) -> None:
        del pending[future]
        if future.error is not None:
            errors.append(future.error)
        if pending:
            return
        if errors:
            joined.fail(errors[0])
        else:
            joined.resolve(None)

    if not pending:
        joined.resolve(None)
    for future in list(pending):
        future.when_done(on_done)
    return joined
