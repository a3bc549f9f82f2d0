"""The log formats of nodes, gateways and workers: an event name with fields, as text or as JSON lines.

User-supplied text is always escaped: a value with any special character is written as a JSON string.
"""

import json
import logging
import re
import time
from collections.abc import Mapping
from typing import Any, override

from corgi.base.support.formatting import printable

_PLAIN = re.compile(r"[\w.:/@+\[\]-]+", re.ASCII)


class _Formatter(logging.Formatter):
    """Ends the fields of every record with ``common``."""

    def __init__(self, common: Mapping[str, Any] | None = None) -> None:
        super().__init__()
        self._common = common or {}

    def _facts(self, record: logging.LogRecord) -> dict[str, Any]:
        return {**_facts_of(record), **self._common}


class JsonFormatter(_Formatter):
    """Formats a record as one line: ``{"time": …, "monotonic_s": …, "level": …, "event": …, fields…}``.

    ``monotonic_s`` is comparable across the processes of one machine.
    """

    @override
    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, Any] = {
            "time": _utc(record.created),
            "monotonic_s": round(time.monotonic(), 6),
            "level": record.levelname.lower(),
            "event": _event_of(record),
        }
        line.update(self._facts(record))
        if record.exc_info:
            line["traceback"] = record.exc_text or self.formatException(record.exc_info)
        return json.dumps(line, default=str)


class TextFormatter(_Formatter):
    """``12:00:00.123 info    listening        node=1 address=127.0.0.1:7450``"""

    @override
    def format(self, record: logging.LogRecord) -> str:
        facts = " ".join(f"{key}={shown(value)}" for key, value in self._facts(record).items())
        clock = _utc(record.created)[11:23]
        line = f"{clock} {record.levelname.lower():<7} {_event_of(record):<18} {facts}".rstrip()
        if record.exc_info:
            line += "\n" + (record.exc_text or self.formatException(record.exc_info))
        return printable(line)  # an error's text may quote a job's argument


def shown(value: object) -> str:
    """Format a value as one token: plain text unchanged, anything else quoted and escaped."""
    if isinstance(value, float):
        return f"{value:.6g}"
    text = str(value)
    return text if _PLAIN.fullmatch(text) else json.dumps(text)


def _event_of(record: logging.LogRecord) -> str:
    """Return the event name. An ordinary log message from a lower layer is named after its logger."""
    return record.getMessage() if hasattr(record, "facts") else record.name.removeprefix("corgi.")


def _facts_of(record: logging.LogRecord) -> dict[str, Any]:
    facts: dict[str, Any] = getattr(record, "facts", None) or {}
    return facts if hasattr(record, "facts") else {"message": record.getMessage()}


def _utc(created: float) -> str:
    whole = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(created))
    return f"{whole}.{int(created % 1 * 1000):03d}Z"
