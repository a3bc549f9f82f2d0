"""Corgi: a distributed message broker, Paxos-replicated and always writable.

This package is the public API of the Python SDK. Its names are imported lazily, so ``import corgi`` is fast.
``__init__.pyi`` declares them for type checkers.
"""

from __future__ import annotations

import importlib

__version__ = "0.4.0"

_WHERE = {
    "Atomic": "corgi.client.publish.atomic",
    "AtomicReceipt": "corgi.client.publish.atomic",
    "Check": "corgi.client.prepared",
    "Codec": "corgi.client.codecs",
    "Corgi": "corgi.client.corgi",
    "CorgiError": "corgi.base.errors",
    "GroupDescription": "corgi.client.groups",
    "Delivered": "corgi.client.consume.delivered",
    "GroupSubscription": "corgi.client.consume.group_subscription",
    "RunStatistics": "corgi.client.consume.runner",
    "GroupSummary": "corgi.client.groups",
    "Message": "corgi.client.messages",
    "NodeDescription": "corgi.client.messages",
    "OpenTransaction": "corgi.client.prepared",
    "Outcomes": "corgi.client.publish.receipts",
    "PartitionDescription": "corgi.client.messages",
    "PendingReceipt": "corgi.client.publish.receipts",
    "Prepared": "corgi.client.prepared",
    "QueueControls": "corgi.client.queue_controls",
    "QueueDescription": "corgi.client.queues",
    "QueueList": "corgi.client.queues",
    "QueueRate": "corgi.client.queues",
    "QueueRates": "corgi.client.queues",
    "QueueReader": "corgi.client.consume.queue_reader",
    "QueueStats": "corgi.client.queue_controls",
    "Receipt": "corgi.client.messages",
    "Received": "corgi.client.consume.received",
    "Receiver": "corgi.client.consume.receiver",
    "Schedule": "corgi.client.schedules",
    "Settlement": "corgi.client.consume.received",
    "Subscription": "corgi.client.consume.subscription",
    "TLS": "corgi.client.endpoint",
    "Timer": "corgi.client.timers",
    "TraceEvent": "corgi.client.trace.model",
    "TracePlace": "corgi.client.trace.model",
    "MessageTrace": "corgi.client.trace.model",
    "Lateness": "corgi.client.lateness",
    "TimerList": "corgi.client.timers",
    "Topic": "corgi.client.typed",
    "TopicDescription": "corgi.client.messages",
    "connect": "corgi.client.corgi",
    "embedded": "corgi.testing.embedded",
}

__all__ = [
    "TLS",
    "Atomic",
    "AtomicReceipt",
    "Check",
    "Codec",
    "Corgi",
    "CorgiError",
    "Delivered",
    "GroupDescription",
    "GroupSubscription",
    "GroupSummary",
    "Lateness",
    "Message",
    "MessageTrace",
    "NodeDescription",
    "OpenTransaction",
    "Outcomes",
    "PartitionDescription",
    "PendingReceipt",
    "Prepared",
    "QueueControls",
    "QueueDescription",
    "QueueList",
    "QueueRate",
    "QueueRates",
    "QueueReader",
    "QueueStats",
    "Receipt",
    "Received",
    "Receiver",
    "RunStatistics",
    "Schedule",
    "Settlement",
    "Subscription",
    "Timer",
    "TimerList",
    "Topic",
    "TopicDescription",
    "TraceEvent",
    "TracePlace",
    "__version__",
    "connect",
    "connect_sync",
    "embedded",
    "sync",
]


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
    return sorted(__all__)
