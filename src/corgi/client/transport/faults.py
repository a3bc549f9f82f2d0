"""Guards the client's event loop callbacks, so that an internal error never leaves callers waiting.

asyncio would only log such an exception, and pending calls would hang or time out. It is passed to ``fail`` instead,
which fails every pending call with an error that names it.
"""

from collections.abc import Callable
from functools import wraps
from typing import Concatenate, Protocol

from corgi.base.errors import CorgiError


class Breakable(Protocol):
    def fail(self, fault: Exception) -> None:
        """Put the client permanently into the failed state."""
        ...


def guarded[S: Breakable, **P](entry: Callable[Concatenate[S, P], None]) -> Callable[Concatenate[S, P], None]:
    """Decorate an event loop callback so that its exceptions fail the client instead of only being logged."""

    @wraps(entry)
    def run(self: S, /, *args: P.args, **kwargs: P.kwargs) -> None:
        try:
            entry(self, *args, **kwargs)
        except Exception as fault:  # noqa: BLE001 - callers must be woken whatever the exception
            self.fail(fault)

    return run


def error_of(fault: Exception) -> CorgiError:
    """Return the error that callers of a failed client receive."""
    what = f"{type(fault).__name__}: {fault}" if str(fault) else type(fault).__name__
    return CorgiError(
        "internal-error",
        f"the client failed with an internal error ({what}); in-flight messages may be stored or not",
    )
