"""Corgi: a distributed message broker, Paxos-replicated and always writable.

This package is the public API of the Python SDK. Its names are imported lazily, so ``import corgi`` is fast.
"""

import os

from corgi._installation import check_installation
lazy from corgi.base.errors import CorgiError
lazy from corgi.client.admin.dead_letters import Backlog, DeadLetter, DeadLetters, Resolution
lazy from corgi.client.admin.finished_jobs import FinishedJob
lazy from corgi.client.admin.groups import (
    GroupDelivery,
    GroupDescription,
    GroupMember,
    GroupSummary,
    GroupUnit,
    OldestMessage,
)
lazy from corgi.client.admin.job_records import Job
lazy from corgi.client.admin.jobs import Cancellation
lazy from corgi.client.admin.lateness import Lateness
lazy from corgi.client.admin.mirrors import MirroredGroup, MirroredTopic
lazy from corgi.client.admin.nodes import ClusterNode, LeaderTransfer, Move, NodeLoad, Placement, Plan
lazy from corgi.client.admin.queue_controls import KeyLimits, QueueControls, QueueStats
lazy from corgi.client.admin.queues import QueueDescription, QueueList, QueueRate, QueueRates
lazy from corgi.client.admin.schedules import Missed, Schedule
lazy from corgi.client.admin.stop_check import StopCheck
lazy from corgi.client.admin.users import AuditEntry, Denial, Identity, Permission, Token, TokenInfo, UserInfo
lazy from corgi.client.admin.worker_lists import WorkerDescription
lazy from corgi.client.app.app import App
lazy from corgi.client.app.context import BlockingContext, Context
lazy from corgi.client.app.function import (
    AsyncFunction,
    BlockingFunction,
    BlockingFunctionJob,
    Function,
    FunctionJob,
    PlainFunction,
)
lazy from corgi.client.app.listed_job import ListedJob
lazy from corgi.client.app.saga import BlockingSaga, Saga
lazy from corgi.client.arguments import Duration
lazy from corgi.client.blocking import corgi as sync
lazy from corgi.client.blocking.corgi import connect as connect_sync
lazy from corgi.client.codecs import Codec
lazy from corgi.client.consume.delivered import Delivered
lazy from corgi.client.consume.group_subscription import GroupSubscription
lazy from corgi.client.consume.handlers.runner import RunStatistics
lazy from corgi.client.consume.leases.receipts import Leased, Verdict
lazy from corgi.client.consume.options import ReceiverOptions
lazy from corgi.client.consume.queue_reader import QueueReader
lazy from corgi.client.consume.received import Received, Settlement
lazy from corgi.client.consume.receiver import Receiver
lazy from corgi.client.consume.retry_policy import RETRY_FOR_A_DAY
lazy from corgi.client.consume.subscription import Subscription
lazy from corgi.client.corgi import Corgi, connect
lazy from corgi.client.flows.replay.errors import FinalError, WaitTimeoutError
lazy from corgi.client.journals.listing import JobChild, JobStep
lazy from corgi.client.messages import Message, NodeDescription, PartitionDescription, Receipt, TopicDescription
lazy from corgi.client.pages import Page
lazy from corgi.client.publish.atomic import Atomic, AtomicReceipt
lazy from corgi.client.publish.prepared import Check, OpenTransaction, Prepared
lazy from corgi.client.publish.receipts import Outcomes, PendingReceipt
lazy from corgi.client.publish.timers import Timer, TimerList
lazy from corgi.client.results.batch_format import BatchResult
lazy from corgi.client.results.batches import JobBatch
lazy from corgi.client.results.job import JobFailed, JobStatus, SubmittedJob
lazy from corgi.client.topics.api import Fetched
lazy from corgi.client.topics.generated_settings import TopicSettings
lazy from corgi.client.topics.stored_sizes import StoredSize
lazy from corgi.client.trace.model import MessageTrace, TraceEvent, TracePlace
lazy from corgi.client.transport.endpoint import TLS, Endpoint
lazy from corgi.client.transport.token_sources import ClientCredentials, TokenFile
lazy from corgi.client.typed import Topic
lazy from corgi.client.typed_jobs import JobTopic
lazy from corgi.testing.embedded import embedded

__version__ = "0.12.0"

if check_installation(os.path.dirname(os.path.dirname(__file__))):
    from corgi._installation import embedded  # type: ignore[assignment]

__all__ = [
    "RETRY_FOR_A_DAY", "TLS", "App", "AsyncFunction", "Atomic", "AtomicReceipt", "AuditEntry", "Backlog", "BatchResult",
    "BlockingContext", "BlockingFunction", "BlockingFunctionJob", "BlockingSaga", "Cancellation", "Check",
    "ClientCredentials", "ClusterNode", "Codec", "Context", "Corgi", "CorgiError", "DeadLetter", "DeadLetters",
    "Delivered", "Denial", "Duration", "Endpoint", "Fetched", "FinalError", "FinishedJob", "Function", "FunctionJob",
    "GroupDelivery", "GroupDescription", "GroupMember", "GroupSubscription", "GroupSummary", "GroupUnit", "Identity",
    "Job", "JobBatch", "JobChild", "JobFailed", "JobStatus", "JobStep", "JobTopic", "KeyLimits", "Lateness",
    "LeaderTransfer", "Leased", "ListedJob", "Message", "MessageTrace", "MirroredGroup", "MirroredTopic", "Missed",
    "Move", "NodeDescription", "NodeLoad", "OldestMessage", "OpenTransaction", "Outcomes", "Page",
    "PartitionDescription", "PendingReceipt", "Permission", "Placement", "PlainFunction", "Plan", "Prepared",
    "QueueControls", "QueueDescription", "QueueList", "QueueRate", "QueueRates", "QueueReader", "QueueStats", "Receipt",
    "Received", "Receiver", "ReceiverOptions", "Resolution", "RunStatistics", "Saga", "Schedule", "Settlement",
    "StopCheck", "StoredSize", "SubmittedJob", "Subscription", "Timer", "TimerList", "Token", "TokenFile", "TokenInfo",
    "Topic", "TopicDescription", "TopicSettings", "TraceEvent", "TracePlace", "UserInfo", "Verdict", "WaitTimeoutError",
    "WorkerDescription", "__version__", "connect", "connect_sync", "embedded", "sync",
]  # fmt: skip
