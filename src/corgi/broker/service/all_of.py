"""Waiting for several related commands. Once all have an outcome, the first failure is reported, or success."""

from __future__ import annotations

from collections.abc import Callable

from corgi.base.errors import BY_NUMBER, OK
from corgi.state.outcomes import Outcome

Done = Callable[[int, str], None]  # receives an error number (0 for success) and a message


class AllOf:
    """Pass ``ended`` as the callback of each command. With no commands, ``done`` is called immediately."""

    __slots__ = ("_done", "_failure", "_left")

    def __init__(self, commands: int, done: Done) -> None:
        self._left = commands
        self._done = done
        self._failure: tuple[int, str] = (OK, "")
        if not commands:
            done(OK, "")

    def ended(self, outcome: Outcome) -> None:
        self.add_result(outcome.error, outcome.detail)

    def add_result(self, error: int, text: str = "") -> None:
        """Like ``ended``, for a command whose outcome was received elsewhere."""
        if error and not self._failure[0]:
            self._failure = (error, text or BY_NUMBER[error].meaning)
        self._left -= 1
        if not self._left:
            self._done(*self._failure)
