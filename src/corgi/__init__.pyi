"""What type checkers see of ``corgi``; at run time each name is imported when it is first used."""

from corgi.base.errors import CorgiError
from corgi.client.admin.dead_letters import Backlog, DeadLetter, DeadLetters, Resolution
from corgi.client.admin.finished_jobs import FinishedJob
from corgi.client.admin.generated_settings import TopicSettings
from corgi.client.admin.groups import (
    GroupDelivery,
    GroupDescription,
    GroupMember,
    GroupSummary,
    GroupUnit,
    OldestMessage,
)
from corgi.client.admin.jobs import Cancellation, Job
from corgi.client.admin.lateness import Lateness
from corgi.client.admin.mirrors import MirroredGroup, MirroredTopic
from corgi.client.admin.nodes import ClusterNode, LeaderTransfer, Move, NodeLoad, Placement, Plan
from corgi.client.admin.queue_controls import KeyLimits, QueueControls, QueueStats
from corgi.client.admin.queues import QueueDescription, QueueList, QueueRate, QueueRates
from corgi.client.admin.schedules import Missed, Schedule
from corgi.client.admin.stop_check import StopCheck
from corgi.client.admin.stored_sizes import StoredSize
from corgi.client.admin.topics import Fetched
from corgi.client.admin.users import AuditEntry, Denial, Identity, Permission, Token, TokenInfo, UserInfo
from corgi.client.admin.worker_lists import WorkerDescription
from corgi.client.app.app import App
from corgi.client.app.context import BlockingContext, Context
from corgi.client.app.function import (
    AsyncFunction,
    BlockingFunction,
    BlockingFunctionJob,
    Function,
    FunctionJob,
    PlainFunction,
)
from corgi.client.app.listed_job import ListedJob
from corgi.client.app.saga import BlockingSaga, Saga
from corgi.client.arguments import Duration
from corgi.client.blocking import corgi as sync
from corgi.client.blocking.corgi import connect as connect_sync
from corgi.client.codecs import Codec
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.group_subscription import GroupSubscription
from corgi.client.consume.handlers.runner import RunStatistics
from corgi.client.consume.leases.receipts import Leased, Verdict
from corgi.client.consume.options import ReceiverOptions
from corgi.client.consume.queue_reader import QueueReader
from corgi.client.consume.received import Received, Settlement
from corgi.client.consume.receiver import Receiver
from corgi.client.consume.retry_policy import RETRY_FOR_A_DAY
from corgi.client.consume.subscription import Subscription
from corgi.client.corgi import Corgi, connect
from corgi.client.flows.listing import JobChild, JobStep
from corgi.client.flows.replay.errors import FinalError, WaitTimeoutError
from corgi.client.messages import Message, NodeDescription, PartitionDescription, Receipt, TopicDescription
from corgi.client.pages import Page
from corgi.client.publish.atomic import Atomic, AtomicReceipt
from corgi.client.publish.prepared import Check, OpenTransaction, Prepared
from corgi.client.publish.receipts import Outcomes, PendingReceipt
from corgi.client.publish.timers import Timer, TimerList
from corgi.client.results.batch_format import BatchResult
from corgi.client.results.batches import JobBatch
from corgi.client.results.job import JobFailed, JobStatus, SubmittedJob
from corgi.client.trace.model import MessageTrace, TraceEvent, TracePlace
from corgi.client.transport.endpoint import TLS, Endpoint
from corgi.client.transport.token_sources import ClientCredentials, TokenFile
from corgi.client.typed import Topic
from corgi.client.typed_jobs import JobTopic
from corgi.testing.embedded import embedded

__version__: str
__all__ = [
    "RETRY_FOR_A_DAY",
    "TLS",
    "App",
    "AsyncFunction",
    "Atomic",
    "AtomicReceipt",
    "AuditEntry",
    "Backlog",
    "BatchResult",
    "BlockingContext",
    "BlockingFunction",
    "BlockingFunctionJob",
    "BlockingSaga",
    "Cancellation",
    "Check",
    "ClientCredentials",
    "ClusterNode",
    "Codec",
    "Context",
    "Corgi",
    "CorgiError",
    "DeadLetter",
    "DeadLetters",
    "Delivered",
    "Denial",
    "Duration",
    "Endpoint",
    "Fetched",
    "FinalError",
    "FinishedJob",
    "Function",
    "FunctionJob",
    "GroupDelivery",
    "GroupDescription",
    "GroupMember",
    "GroupSubscription",
    "GroupSummary",
    "GroupUnit",
    "Identity",
    "Job",
    "JobBatch",
    "JobChild",
    "JobFailed",
    "JobStatus",
    "JobStep",
    "JobTopic",
    "KeyLimits",
    "Lateness",
    "LeaderTransfer",
    "Leased",
    "ListedJob",
    "Message",
    "MessageTrace",
    "MirroredGroup",
    "MirroredTopic",
    "Missed",
    "Move",
    "NodeDescription",
    "NodeLoad",
    "OldestMessage",
    "OpenTransaction",
    "Outcomes",
    "Page",
    "PartitionDescription",
    "PendingReceipt",
    "Permission",
    "Placement",
    "PlainFunction",
    "Plan",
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
    "ReceiverOptions",
    "Resolution",
    "RunStatistics",
    "Saga",
    "Schedule",
    "Settlement",
    "StopCheck",
    "StoredSize",
    "SubmittedJob",
    "Subscription",
    "Timer",
    "TimerList",
    "Token",
    "TokenFile",
    "TokenInfo",
    "Topic",
    "TopicDescription",
    "TopicSettings",
    "TraceEvent",
    "TracePlace",
    "UserInfo",
    "Verdict",
    "WaitTimeoutError",
    "WorkerDescription",
    "__version__",
    "connect",
    "connect_sync",
    "embedded",
    "sync",
]
