"""What type checkers see of ``corgi``; at run time each name is imported when it is first used."""

from corgi.base.errors import CorgiError as CorgiError
from corgi.client.blocking import corgi as sync
from corgi.client.blocking.corgi import connect as connect_sync
from corgi.client.codecs import Codec as Codec
from corgi.client.consume.delivered import Delivered as Delivered
from corgi.client.consume.group_subscription import GroupSubscription as GroupSubscription
from corgi.client.consume.queue_reader import QueueReader as QueueReader
from corgi.client.consume.received import Received as Received
from corgi.client.consume.received import Settlement as Settlement
from corgi.client.consume.receiver import Receiver as Receiver
from corgi.client.consume.runner import RunStatistics as RunStatistics
from corgi.client.consume.subscription import Subscription as Subscription
from corgi.client.corgi import Corgi as Corgi
from corgi.client.corgi import connect as connect
from corgi.client.endpoint import TLS as TLS
from corgi.client.groups import GroupDescription as GroupDescription
from corgi.client.groups import GroupSummary as GroupSummary
from corgi.client.lateness import Lateness as Lateness
from corgi.client.messages import (
    Message,
    NodeDescription,
    PartitionDescription,
    Receipt,
    TopicDescription,
)
from corgi.client.prepared import Check as Check
from corgi.client.prepared import OpenTransaction as OpenTransaction
from corgi.client.prepared import Prepared as Prepared
from corgi.client.publish.atomic import Atomic as Atomic
from corgi.client.publish.atomic import AtomicReceipt as AtomicReceipt
from corgi.client.publish.receipts import Outcomes as Outcomes
from corgi.client.publish.receipts import PendingReceipt as PendingReceipt
from corgi.client.queue_controls import QueueControls as QueueControls
from corgi.client.queue_controls import QueueStats as QueueStats
from corgi.client.queues import QueueDescription as QueueDescription
from corgi.client.queues import QueueList as QueueList
from corgi.client.schedules import Schedule as Schedule
from corgi.client.timers import Timer as Timer
from corgi.client.timers import TimerList as TimerList
from corgi.client.trace.model import MessageTrace as MessageTrace
from corgi.client.trace.model import TraceEvent as TraceEvent
from corgi.client.trace.model import TracePlace as TracePlace
from corgi.client.typed import Topic as Topic
from corgi.testing.embedded import embedded as embedded

__version__: str
__all__ = [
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
