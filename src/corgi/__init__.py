"""Corgi: a distributed message broker, Paxos-replicated and always writable.

This package is the public API of the Python SDK. Its names are imported lazily, so ``import corgi`` is fast.
``__init__.pyi`` declares them for type checkers.
"""

from __future__ import annotations

import importlib
import os

from corgi._installation import check_installation

__version__ = "0.12.0"

_CLIENT_ONLY = check_installation(os.path.dirname(os.path.dirname(__file__)))
_NAMES = {
    "corgi.base.errors": ("CorgiError",),
    "corgi.client.admin.dead_letters": ("Backlog", "DeadLetter", "DeadLetters", "Resolution"),
    "corgi.client.admin.finished_jobs": ("FinishedJob",),
    "corgi.client.admin.generated_settings": ("TopicSettings",),
    "corgi.client.admin.groups": (
        "GroupDelivery",
        "GroupDescription",
        "GroupMember",
        "GroupSummary",
        "GroupUnit",
        "OldestMessage",
    ),
    "corgi.client.admin.jobs": ("Cancellation", "Job"),
    "corgi.client.admin.lateness": ("Lateness",),
    "corgi.client.admin.mirrors": ("MirroredGroup", "MirroredTopic"),
    "corgi.client.admin.nodes": ("ClusterNode", "LeaderTransfer", "Move", "NodeLoad", "Placement", "Plan"),
    "corgi.client.admin.queue_controls": ("KeyLimits", "QueueControls", "QueueStats"),
    "corgi.client.admin.queues": ("QueueDescription", "QueueList", "QueueRate", "QueueRates"),
    "corgi.client.admin.schedules": ("Missed", "Schedule"),
    "corgi.client.admin.stop_check": ("StopCheck",),
    "corgi.client.admin.stored_sizes": ("StoredSize",),
    "corgi.client.admin.topics": ("Fetched",),
    "corgi.client.admin.users": ("AuditEntry", "Denial", "Identity", "Permission", "Token", "TokenInfo", "UserInfo"),
    "corgi.client.admin.worker_lists": ("WorkerDescription",),
    "corgi.client.app.app": ("App",),
    "corgi.client.app.context": ("BlockingContext", "Context"),
    "corgi.client.app.saga": ("BlockingSaga", "Saga"),
    "corgi.client.app.listed_job": ("ListedJob",),
    "corgi.client.app.function": (
        "AsyncFunction",
        "BlockingFunction",
        "BlockingFunctionJob",
        "Function",
        "FunctionJob",
        "PlainFunction",
    ),
    "corgi.client.arguments": ("Duration",),
    "corgi.client.codecs": ("Codec",),
    "corgi.client.consume.delivered": ("Delivered",),
    "corgi.client.consume.group_subscription": ("GroupSubscription",),
    "corgi.client.consume.handlers.runner": ("RunStatistics",),
    "corgi.client.consume.leases.receipts": ("Leased", "Verdict"),
    "corgi.client.consume.options": ("ReceiverOptions",),
    "corgi.client.consume.queue_reader": ("QueueReader",),
    "corgi.client.consume.received": ("Received", "Settlement"),
    "corgi.client.consume.receiver": ("Receiver",),
    "corgi.client.consume.retry_policy": ("RETRY_FOR_A_DAY",),
    "corgi.client.consume.subscription": ("Subscription",),
    "corgi.client.corgi": ("Corgi", "connect"),
    "corgi.client.flows.listing": ("JobChild", "JobStep"),
    "corgi.client.flows.replay.errors": ("FinalError", "WaitTimeoutError"),
    "corgi.client.messages": ("Message", "NodeDescription", "PartitionDescription", "Receipt", "TopicDescription"),
    "corgi.client.pages": ("Page",),
    "corgi.client.publish.atomic": ("Atomic", "AtomicReceipt"),
    "corgi.client.publish.prepared": ("Check", "OpenTransaction", "Prepared"),
    "corgi.client.publish.receipts": ("Outcomes", "PendingReceipt"),
    "corgi.client.publish.timers": ("Timer", "TimerList"),
    "corgi.client.results.batch_format": ("BatchResult",),
    "corgi.client.results.batches": ("JobBatch",),
    "corgi.client.results.job": ("JobFailed", "JobStatus", "SubmittedJob"),
    "corgi.client.trace.model": ("MessageTrace", "TraceEvent", "TracePlace"),
    "corgi.client.transport.endpoint": ("TLS", "Endpoint"),
    "corgi.client.transport.token_sources": ("ClientCredentials", "TokenFile"),
    "corgi.client.typed": ("Topic",),
    "corgi.client.typed_jobs": ("JobTopic",),
    "corgi._installation" if _CLIENT_ONLY else "corgi.testing.embedded": ("embedded",),
}
_WHERE = {name: module for module, names in _NAMES.items() for name in names}

__all__ = sorted([*_WHERE, "__version__", "connect_sync", "sync"])  # noqa: PLE0605 - the stub has the literal list


def __getattr__(name: str) -> object:
    """Import a public name on first use."""
    found: object
    if name == "sync":
        found = importlib.import_module("corgi.client.blocking.corgi")
    elif name == "connect_sync":
        found = importlib.import_module("corgi.client.blocking.corgi").connect
    elif name in _WHERE:
        found = getattr(importlib.import_module(_WHERE[name]), name)
    else:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = found
    return found


def __dir__() -> list[str]:
    return list(__all__)
