"""The public names for code that connects Corgi to a framework, a database or a tracer."""

from corgi.base.limits import BATCH_BYTES_MAX, TOPIC_NAME_MAX
from corgi.base.records import Header
from corgi.client.admin.queues import purge_with_leases
from corgi.client.arguments import NAME_MAX, OFFSET_MAX, Duration, StartAt, seconds
from corgi.client.consume.handlers.threads import future_safe
from corgi.client.consume.leases.polls import PollTerms
from corgi.client.consume.retry_policy import ATTEMPTS_MAX, Rejected
from corgi.client.consume.store import (
    NOT_BEGUN,
    HandlerFailedError,
    LocalStatistics,
    LocalUnit,
    Store,
    StoreTroubleError,
)
from corgi.client.consume.timed import poll_leases
from corgi.client.trace_context import TraceHeaders, current_trace, follow_trace, trace_of
from corgi.client.transport.endpoint import resolve

__all__ = [
    "ATTEMPTS_MAX",
    "BATCH_BYTES_MAX",
    "NAME_MAX",
    "NOT_BEGUN",
    "OFFSET_MAX",
    "TOPIC_NAME_MAX",
    "Duration",
    "HandlerFailedError",
    "Header",
    "LocalStatistics",
    "LocalUnit",
    "PollTerms",
    "Rejected",
    "StartAt",
    "Store",
    "StoreTroubleError",
    "TraceHeaders",
    "current_trace",
    "follow_trace",
    "future_safe",
    "poll_leases",
    "purge_with_leases",
    "resolve",
    "seconds",
    "trace_of",
]
