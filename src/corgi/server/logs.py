"""Structured logging to stderr: an event name with fields, as text or as JSON lines."""

import logging
import sys
from typing import Any, TextIO

from corgi.client.log_format import JsonFormatter, TextFormatter
from corgi.server.log_output import BackgroundHandler

logger = logging.getLogger("corgi")


def configure(level: str, form: str, stream: TextIO | None = None) -> None:
    """Log records of ``level`` and above, with ``form`` "text" or "json".

    By default they go to stderr, through a thread. A ``stream`` is written directly.
    """
    for old in logging.getLogger().handlers:
        if isinstance(old, BackgroundHandler):
            old.flush()
            old.close()
    handler = _stderr_handler() if stream is None else logging.StreamHandler(stream)
    handler.setFormatter(JsonFormatter() if form == "json" else TextFormatter())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    logger.setLevel(level.upper())


def flush() -> None:
    """Wait briefly until the lines so far are written, before anything else is printed."""
    for handler in logging.getLogger().handlers:
        handler.flush()


def output_gauges() -> dict[str, float]:
    """Return the state of the output, or nothing if it is written directly."""
    handlers = [handler for handler in logging.getLogger().handlers if isinstance(handler, BackgroundHandler)]
    return handlers[0].gauges() if handlers else {}


def _stderr_handler() -> logging.Handler:
    try:
        return BackgroundHandler(sys.stderr.fileno())
    except AttributeError, OSError, ValueError:  # it is closed, or was replaced by an object without a descriptor
        return logging.StreamHandler(sys.stderr)


def event(level: int, name: str, /, **facts: Any) -> None:
    """Log one event. The fields in ``facts`` are numbers, text or lists of those."""
    if logger.isEnabledFor(level):
        logger.log(level, name, extra={"facts": facts})


def info(name: str, /, **facts: Any) -> None:
    event(logging.INFO, name, **facts)


def warning(name: str, /, **facts: Any) -> None:
    event(logging.WARNING, name, **facts)


def error(name: str, /, **facts: Any) -> None:
    event(logging.ERROR, name, **facts)
