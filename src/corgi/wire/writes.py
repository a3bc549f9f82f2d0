"""The requests that change what a caller can see, and what their replies say about that (ADR 81).

A request that only prepares a write, such as one that opens a transaction, is not a write.
"""

from collections.abc import Sequence

from corgi.base.batches.batch import ATTRIBUTE_TRANSACTIONAL, ATTRIBUTES_AT
from corgi.base.cluster.command import Buffer
from corgi.wire.backup_messages import ResumeRestored
from corgi.wire.batch_cancel_messages import CancelBatchJobs
from corgi.wire.debounce_messages import SubmitDebounced
from corgi.wire.declaration_messages import Declare
from corgi.wire.dedup_messages import (
    FreeDedupId,
    PublishEach,
    PublishEachLater,
    PublishEachReply,
    PublishOnce,
    PublishOnceReply,
)
from corgi.wire.delay_messages import CancelTimer, PublishLater
from corgi.wire.filter_messages import SetFilter
from corgi.wire.flow_messages import SendValue, SubmitChildren, UpdateFlows
from corgi.wire.group_messages import Commit, DeleteGroup, ResetGroup
from corgi.wire.job_state_messages import WriteJobState
from corgi.wire.lookup_messages import PublishFirst
from corgi.wire.messages import (
    AlterTopic,
    CreateTopic,
    DeleteRecords,
    DeleteRecordsReply,
    DeleteTopic,
    Produce,
    RaiseLevel,
)
from corgi.wire.mirror_messages import WriteMirror
from corgi.wire.name_messages import ClaimName, ClaimNameReply
from corgi.wire.node_messages import (
    ConfigureCluster,
    DrainNode,
    InviteNode,
    JoinCluster,
    PauseMoves,
    RemoveNode,
    SetGroups,
    SetReplicas,
)
from corgi.wire.outcome_messages import CancelSubmittedJob, ContinueJob, RecordJobs
from corgi.wire.queue_messages import ControlQueues, LimitKey, PurgeQueues, PurgeQueuesReply, SettleMessages
from corgi.wire.schedule_messages import ChangeSchedule
from corgi.wire.spool_messages import Spool
from corgi.wire.steering_messages import (
    CancelJob,
    CancelTasks,
    CancelTasksReply,
    ExpediteJobs,
    ExpediteJobsReply,
    FireTimers,
    FireTimersReply,
)
from corgi.wire.store_messages import ChangeStore
from corgi.wire.together_messages import PublishTogether
from corgi.wire.transaction_messages import Atomic, EndTransaction, Prepare, Settle, Transact
from corgi.wire.user_messages import ChangeUsers, CopyUsers

WRITES: frozenset[type] = frozenset({
    Produce, Spool, PublishLater, PublishOnce, PublishEach, PublishEachLater, PublishTogether, PublishFirst,
    FreeDedupId, SubmitDebounced, Atomic, Transact, EndTransaction, Prepare, Settle,
    CancelTimer, FireTimers, ChangeSchedule,
    Commit, ResetGroup, DeleteGroup, SetFilter,
    SettleMessages, PurgeQueues, ControlQueues, LimitKey, Declare,
    CancelJob, CancelTasks, CancelSubmittedJob, CancelBatchJobs, ContinueJob, RecordJobs, ExpediteJobs,
    UpdateFlows, SubmitChildren, SendValue, ClaimName,
    CreateTopic, AlterTopic, DeleteTopic, DeleteRecords,
    ChangeUsers, CopyUsers,
    InviteNode, JoinCluster, DrainNode, RemoveNode, SetReplicas, SetGroups, PauseMoves, ConfigureCluster, RaiseLevel,
    ChangeStore, ResumeRestored, WriteMirror, WriteJobState,
})  # fmt: skip


def is_write(request: object, payload: Sequence[Buffer] = ()) -> bool:
    """Return whether a request may change something. Some types of ``WRITES`` also have a form that does not."""
    match request:
        case Produce() if payload:
            return not payload[0][ATTRIBUTES_AT] & ATTRIBUTE_TRANSACTIONAL  # the commit is the write
        case EndTransaction():
            return request.commit
        case CancelTimer():
            return not request.find
        case ClaimName():
            return request.step in ("submit", "add")
        case FreeDedupId():
            return request.holder is not None
        case PurgeQueues() | CancelTasks() | FireTimers():
            return request.before >= 0
    return type(request) in WRITES


def reports_change(reply: object) -> bool:
    """Return whether the successful reply to a write says that something has changed."""
    match reply:
        case PublishOnceReply():
            return not reply.duplicate
        case PublishEachReply():
            return any(result is not None and not result.duplicate for result in reply.results)
        case PurgeQueuesReply() | CancelTasksReply() | ExpediteJobsReply() | FireTimersReply():
            return reply.count > 0
        case ClaimNameReply():
            return reply.holder is not None
        case DeleteRecordsReply():
            return any(not error for error, _ in reply.partitions)
    return True
