"""What the adapters for task frameworks share: topic names and settings, one client per process, and results.

Only `ProcessClient` blocks. The other functions are coroutines that take an asynchronous client, so an asyncio
framework calls them directly, and a synchronous one through `ProcessClient.call`.
"""

from corgi.contrib.jobs.connection import Connection, is_transient
from corgi.contrib.jobs.names import GROUP, check_prefix, escape, queue_of, queue_topic, unescape
from corgi.contrib.jobs.process_client import ProcessClient, client_for, close_clients
from corgi.contrib.jobs.results import ResultStore, live_value
from corgi.contrib.jobs.topics import PRIORITIES, creating, ensure_queue, ensure_task_queue, ensure_topic

__all__ = [
    "GROUP",
    "PRIORITIES",
    "Connection",
    "ProcessClient",
    "ResultStore",
    "check_prefix",
    "client_for",
    "close_clients",
    "creating",
    "ensure_queue",
    "ensure_task_queue",
    "ensure_topic",
    "escape",
    "is_transient",
    "live_value",
    "queue_of",
    "queue_topic",
    "unescape",
]
