"""The log of a worker, in the formats of a node. It includes the records of the SDK and of the application."""

import logging
import os
from collections.abc import Sequence
from typing import Any, override

from corgi.client.consume.delivered import Delivered
from corgi.client.log_format import JsonFormatter, TextFormatter
from corgi.client.worker.messages import Plan

logger = logging.getLogger("corgi.worker")
KEY_BYTES_MAX = 200
_RESERVED = {*vars(logging.makeLogRecord({})), "asctime", "facts", "time", "monotonic_s", "level", "event"}


class _JsonFormatter(JsonFormatter):
    """Adds the fields that an application passes as ``extra``."""

    @override
    def _facts(self, record: logging.LogRecord) -> dict[str, Any]:
        return {name: value for name, value in vars(record).items() if name not in _RESERVED} | super()._facts(record)


def configure(plan: Plan) -> None:
    """Send all records to stderr."""
    handler = logging.StreamHandler()
    common = {"pid": os.getpid()}
    handler.setFormatter(_JsonFormatter(common) if plan.log_format == "json" else TextFormatter(common))
    logging.basicConfig(handlers=[handler], level=plan.log_level.upper())
    logging.captureWarnings(True)


def event(level: int, name: str, /, error: BaseException | None = None, **facts: Any) -> None:
    """Log an event, with the traceback of ``error``."""
    logger.disabled = False  # an application's ``dictConfig`` disables the existing loggers by default
    logger.log(level, name, exc_info=error, extra={"facts": facts})


def job_facts(group: str, jobs: Sequence[Delivered[Any]]) -> dict[str, Any]:
    """Return the fields that identify a job, or the first message of a list. Values and headers are never logged."""
    job = jobs[0]
    facts = {"topic": job.topic, "group": group, "partition": job.partition, "offset": job.offset}
    if len(jobs) > 1:
        return facts | {"messages": len(jobs)}
    if job.key is not None:
        facts["key"] = job.key[:KEY_BYTES_MAX].decode(errors="backslashreplace")
    return facts | {"attempt": job.attempt}
