"""Keeping a bug in derived state from stopping the node.

Replicas apply the same log, so an exception that stops one leader would stop its successors too, and with them the
majority. Dispatchers hold nothing that the log and the workers cannot tell again, so they are discarded instead.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Concatenate, ParamSpec, Protocol, TypeVar

P = ParamSpec("P")
R = TypeVar("R")


class Failable(Protocol):
    def fail(self, error: Exception) -> None:
        """Arrange for the state to be discarded and rebuilt."""
        ...


S = TypeVar("S", bound=Failable)


def contained(
    fallback: Callable[[], object] = lambda: None,
) -> Callable[[Callable[Concatenate[S, P], R]], Callable[Concatenate[S, P], R]]:
    """Decorate a method so that an exception goes to ``self.fail`` and the method returns ``fallback()``."""

    def decorate(method: Callable[Concatenate[S, P], R]) -> Callable[Concatenate[S, P], R]:
        @wraps(method)
        def call(self: S, /, *args: P.args, **kwargs: P.kwargs) -> R:
            try:
                return method(self, *args, **kwargs)
            except Exception as error:  # noqa: BLE001 - see the module
                self.fail(error)
                return fallback()  # type: ignore[return-value]

        return call

    return decorate
