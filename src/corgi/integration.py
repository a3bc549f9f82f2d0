"""The public names for code that connects Corgi to a framework, a database or a tracer.

Applications rarely need them. Deprecated names keep working, and give a ``DeprecationWarning`` that says what to use.
"""

import warnings
from typing import TYPE_CHECKING

from corgi import _internal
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

# These stay in `__all__`, so that `import *` still provides them.
_DEPRECATED = {
    "DECODER_LOCK": "create your msgspec decoders at import, or use mq.topic(name, type)",
    "HOT_MAX": "use 100, the highest limit of mq.queues.top()",
    "LeaseTerms": "use the arguments of mq.leases.receive()",
    "Lender": "use mq.leases.receive() or mq.receiver()",
    "QueueClients": "use mq.queue() or mq.receiver()",
    "as_datetime": "use message.time, or datetime.fromtimestamp(ms / 1000, UTC)",
    "between": "check the range yourself, and raise CorgiError('invalid-argument')",
    "cached_settings": "use the config of mq.topics.describe()",
    "count_messages": "use mq.queues.stats()",
    "open_lender": "use mq.leases.receive() or mq.receiver()",
    "seconds_in": "use corgi.integration.seconds()",
    "session_milliseconds": "use corgi.integration.seconds(); the SDK validates session_timeout",
    "settler_of": "use mq.leases.settle()",
}

if TYPE_CHECKING:
    from corgi._internal import (
        DECODER_LOCK,
        HOT_MAX,
        LeaseTerms,
        Lender,
        QueueClients,
        as_datetime,
        between,
        cached_settings,
        count_messages,
        open_lender,
        seconds_in,
        session_milliseconds,
        settler_of,
    )
else:

    def __getattr__(name: str) -> object:
        if name not in _DEPRECATED:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        warnings.warn(f"{__name__}.{name} is deprecated: {_DEPRECATED[name]}", DeprecationWarning, stacklevel=2)
        return getattr(_internal, name)


def __dir__() -> list[str]:
    return list(__all__)
