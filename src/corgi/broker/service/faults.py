"""Reporting a bug in derived state, which is dropped and rebuilt so that the bug does not stop the node."""

from __future__ import annotations

from corgi.base.ids import GroupId
from corgi.broker.service.host import ServiceHost
from corgi.state.index import PartitionLog


def report_rebuild(host: ServiceHost, group: GroupId, log: PartitionLog, what: str, error: BaseException) -> None:
    """Count the failure, and log it with the line that raised it."""
    where, frame = "?", error.__traceback__
    while frame is not None:
        where = f"{frame.tb_frame.f_code.co_filename.rpartition('/')[2]}:{frame.tb_lineno}"
        frame = frame.tb_next
    cause = f"{type(error).__name__} at {where}: {error}"
    host.count("queue_state_rebuilds")
    host.note("queue-state-rebuilt", group, f"{what} of topic {log.topic}, partition {log.partition}: {cause}")
