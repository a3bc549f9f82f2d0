"""The public names for code that connects Corgi to a framework, a database or a tracer.

Applications rarely need them. The adapters and the gateway use only these and the other names of ``corgi``.
"""

from corgi.base.limits import BATCH_BYTES_MAX, TOPIC_NAME_MAX
from corgi.base.records import Header
from corgi.client.admin.queues import count_messages, purge_with_leases
from corgi.client.arguments import NAME_MAX, OFFSET_MAX, Duration, StartAt, as_datetime, between, seconds, seconds_in
from corgi.client.consume.handlers.threads import future_safe
from corgi.client.consume.leases.lender import LeaseTerms, Lender
from corgi.client.consume.leases.polls import PollTerms
from corgi.client.consume.leases.queue_client import QueueClients
from corgi.client.consume.options import session_milliseconds
from corgi.client.consume.retry_policy import ATTEMPTS_MAX, Rejected
from corgi.client.consume.store import (
    NOT_BEGUN,
    HandlerFailedError,
    LocalStatistics,
    LocalUnit,
    Store,
    StoreTroubleError,
)
from corgi.client.consume.timed import cached_settings, open_lender, poll_leases, settler_of
from corgi.client.decoding import DECODER_LOCK
from corgi.client.trace.context import TraceHeaders, current_trace, follow_trace, trace_of
from corgi.client.transport.endpoint import resolve
from corgi.wire.queue_bounds import HOT_MAX

__all__ = [
    "ATTEMPTS_MAX",
    "BATCH_BYTES_MAX",
    "DECODER_LOCK",
    "HOT_MAX",
    "NAME_MAX",
    "NOT_BEGUN",
    "OFFSET_MAX",
    "TOPIC_NAME_MAX",
    "Duration",
    "HandlerFailedError",
    "Header",
    "LeaseTerms",
    "Lender",
    "LocalStatistics",
    "LocalUnit",
    "PollTerms",
    "QueueClients",
    "Rejected",
    "StartAt",
    "Store",
    "StoreTroubleError",
    "TraceHeaders",
    "as_datetime",
    "between",
    "cached_settings",
    "count_messages",
    "current_trace",
    "follow_trace",
    "future_safe",
    "open_lender",
    "poll_leases",
    "purge_with_leases",
    "resolve",
    "seconds",
    "seconds_in",
    "session_milliseconds",
    "settler_of",
    "trace_of",
]
