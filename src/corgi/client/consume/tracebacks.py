"""The tracebacks that are stored with dead letters and retries. They never contain the values of local variables."""

from __future__ import annotations

from traceback import TracebackException

from corgi.base.dead_letters import ERROR_CHARACTERS_MAX, bounded_traceback

FRAMES_MAX = 50  # the innermost ones of each exception
# Modules that are not the application. Paths in the simulator's letters would make its runs differ between machines.
_RUNNERS = ("corgi.client.", "corgi.contrib.", "corgi.lab.sim.", "concurrent.futures.")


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
    frames = error.__traceback__
    while frames is not None and str(frames.tb_frame.f_globals.get("__name__")).startswith(_RUNNERS):
        frames = frames.tb_next
    if frames is None:
        return ""
    try:
        parts = TracebackException(type(error), error, frames, limit=-FRAMES_MAX, compact=True).format()
        return "".join(map(_shortened, parts)).rstrip()
    except Exception:  # noqa: BLE001 - the application's attributes, such as __notes__
        return ""


def _shortened(part: str) -> str:
    """Cut a long message or source line, which would otherwise displace the frames."""
    return part if len(part) <= ERROR_CHARACTERS_MAX else f"{part[:ERROR_CHARACTERS_MAX]}…\n"
