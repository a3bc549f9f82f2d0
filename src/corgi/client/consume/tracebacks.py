"""The tracebacks of failed attempts, for the log, dead letters and retries. They never contain local variables' values.

An outage fails many jobs at the same place, and formatting a frame parses its source. So each distinct stack is
formatted once. The exceptions' texts are formatted every time, and never kept.
"""

import logging
from traceback import StackSummary, TracebackException, extract_tb
from types import TracebackType
from typing import Any, override

from corgi.base.jobs.dead_letters import ERROR_CHARACTERS_MAX, bounded_traceback

FRAMES_MAX = 50  # the innermost ones of each exception
STACKS_MAX = 256
# Modules that are not the application. Paths in the simulator's letters would make its runs differ between machines.
_RUNNERS = ("corgi.client.", "corgi.contrib.", "corgi.lab.sim.", "concurrent.futures.")
_SPECIAL = (BaseExceptionGroup, SyntaxError, AttributeError, ImportError, NameError)  # with members, or suggestions
_FORMAT_EXCEPTION = logging.Formatter.formatException
_stacks: dict[tuple[object, ...], _Stack] = {}


class Reason(str):
    """The text of a failure, with its traceback. A slice of it is plain text."""

    __slots__ = ("traceback",)

    traceback: str

    @classmethod
    def of(cls, text: str, traceback: str) -> Reason:
        reason = cls(text.encode(errors="backslashreplace").decode())
        reason.traceback = bounded_traceback(traceback)
        return reason


def traceback_in(reason: str) -> str:
    """Return the traceback that accompanies a reason, or ""."""
    return reason.traceback if isinstance(reason, Reason) else ""


def traceback_of(error: BaseException) -> str:
    """Format an exception and its causes, starting at the application's first frame. Return "" if it has none."""
    return "".join(map(_shortened, _parts(error, -FRAMES_MAX))).rstrip()


def log_exception(logger: logging.Logger, level: int, error: BaseException, text: str, *values: object) -> None:
    """Log an exception, starting at the application's first frame. One that has none is logged whole."""
    if not logger.isEnabledFor(level):
        return
    details = (type(error), error, _application_frames(error) or error.__traceback__)
    path, line, function, _ = logger.findCaller(stacklevel=2)
    record = logger.makeRecord(logger.name, level, path, line, text, values, details, function)
    if _formats_as_usual(logger):
        record.exc_text = "".join(_parts(error, None)).removesuffix("\n") or None
    logger.handle(record)


class _Stack(StackSummary):
    """Frames that are formatted only once."""

    _lines: list[str] | None = None

    @override
    def format(self, **options: Any) -> list[str]:
        if self._lines is None:
            self._lines = super().format(**options)
        return self._lines


def _application_frames(error: BaseException) -> TracebackType | None:
    frames = error.__traceback__
    while frames is not None and str(frames.tb_frame.f_globals.get("__name__")).startswith(_RUNNERS):
        frames = frames.tb_next
    return frames


def _parts(error: BaseException, limit: int | None) -> list[str]:
    """Return what ``traceback.format_exception`` would, from the application's first frame on."""
    if (frames := _application_frames(error)) is None:
        return []
    try:
        if (line := _plain_line(error)) is not None:
            return ["Traceback (most recent call last):\n", *_stack_of(frames, limit).format(), line]
        whole = TracebackException(type(error), error, frames, limit=0, compact=True)
        pending: list[tuple[TracebackException, BaseException]] = [(whole, error)]
        while pending:
            summary, one = pending.pop()
            summary.stack = _stack_of(frames if summary is whole else one.__traceback__, limit)
            if summary.__cause__ is not None and one.__cause__ is not None:
                pending.append((summary.__cause__, one.__cause__))
            if summary.__context__ is not None and one.__context__ is not None:
                pending.append((summary.__context__, one.__context__))
            if isinstance(one, BaseExceptionGroup):
                pending += zip(summary.exceptions or (), one.exceptions, strict=False)
        return list(whole.format())
    except Exception:  # noqa: BLE001 - the application's attributes, such as __notes__
        return []


def _plain_line(error: BaseException) -> str | None:
    """Return the line that ends a traceback, or None if the error has causes, notes or a format of its own."""
    if error.__cause__ is not None or error.__context__ is not None:
        return None
    kind = type(error)
    if isinstance(error, _SPECIAL) or type(kind.__module__) is not str:
        return None
    try:
        if hasattr(error, "__notes__"):
            return None
        text = str(error)
    except Exception:  # noqa: BLE001 - the application's __getattr__ or __str__
        return None
    name = (
        kind.__qualname__ if kind.__module__ in ("builtins", "__main__") else f"{kind.__module__}.{kind.__qualname__}"
    )
    return f"{name}: {text}\n" if text else f"{name}\n"


def _stack_of(frames: TracebackType | None, limit: int | None) -> _Stack:
    places, rest = [], frames
    while rest is not None:
        code = rest.tb_frame.f_code
        places.append((code.co_filename, code, rest.tb_lasti))  # equal code may be in two files
        rest = rest.tb_next
    key = (limit, *places)
    if (stack := _stacks.get(key)) is None:
        if len(_stacks) >= STACKS_MAX:
            _stacks.clear()
        stack = _stacks[key] = _Stack(extract_tb(frames, limit))
    return stack


def _formats_as_usual(logger: logging.Logger | None) -> bool:
    """Return whether no formatter overrides ``formatException``, as to hide secrets. Prepared text skips it."""
    while logger is not None:
        for handler in logger.handlers:
            method = getattr(handler.formatter, "formatException", None)
            if method is not None and getattr(method, "__func__", None) is not _FORMAT_EXCEPTION:
                return False
        logger = logger.parent if logger.propagate else None
    return True


def _shortened(part: str) -> str:
    """Cut a long message or source line, which would otherwise displace the frames."""
    return part if len(part) <= ERROR_CHARACTERS_MAX else f"{part[:ERROR_CHARACTERS_MAX]}…\n"
