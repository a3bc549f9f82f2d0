"""Shorter forms of a task's error, for an outcome that exceeds the limit of its topic."""

from contextlib import suppress

from corgi import CorgiError

CHARACTERS_MAX = 2_000  # of an error's text, and of a traceback
_GAP = " [...] "


class OutcomeTooLargeError(Exception):
    """The task's result or error is too large to store."""


def is_too_large(error: BaseException) -> bool:
    """Return whether an error, or the one that a framework has wrapped in it, refuses a record for its size."""
    return any(isinstance(one, CorgiError) and one.code == "record-too-large" for one in (error, error.__cause__))


def short_text(text: str) -> str:
    """Return a text, or its beginning and its end."""
    kept = (CHARACTERS_MAX - len(_GAP)) // 2
    return text if len(text) <= CHARACTERS_MAX else f"{text[:kept]}{_GAP}{text[-kept:]}"


def short_error(error: BaseException) -> BaseException:
    """Return an error with a short text. It has the same class if that allows it, and otherwise the same class name."""
    kind, text = type(error), ""
    with suppress(Exception):  # the application's __str__ or constructor
        text = short_text(str(error))
        if (copy := kind(text)).args == (text,) and len(str(copy)) <= 2 * CHARACTERS_MAX:
            return copy
    stand_in: type[Exception] = type(kind.__name__, (Exception,), {"__module__": kind.__module__})
    return stand_in(text)
