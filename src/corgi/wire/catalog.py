"""The registry of all native protocol messages by frame type."""

from __future__ import annotations

from corgi.wire import backup_messages as b
from corgi.wire import delay_messages as d
from corgi.wire import group_messages as g
from corgi.wire import messages as m
from corgi.wire import node_messages as n
from corgi.wire import queue_messages as q
from corgi.wire import steering_messages as s
from corgi.wire import trace_messages as r
from corgi.wire import transaction_messages as t
from corgi.wire import user_messages as u
from corgi.wire.dedup_messages import PublishOnce, PublishOnceReply
from corgi.wire.job_state_messages import ReadJobState, ReadJobStateReply, WriteJobState
from corgi.wire.lookup_messages import LookUpKey, LookUpKeyReply
from corgi.wire.mirror_messages import DescribeMirror, DescribeMirrorReply, WriteMirror, WriteMirrorReply
from corgi.wire.poll_messages import EndPoll, EndPollReply, Poll, PollReply
from corgi.wire.schedule_messages import ChangeSchedule, ChangeScheduleReply, ListSchedules, ListSchedulesReply
from corgi.wire.spool_messages import Spool, SpoolReply
from corgi.wire.store_messages import ChangeStore, ChangeStoreReply, DescribeStore, DescribeStoreReply
from corgi.wire.tls_messages import DescribeTls, DescribeTlsReply

REQUESTS: dict[int, type[m.WireMessage]] = {
    kind.TYPE: kind
    for kind in (
        m.Hello, m.Produce, m.Fetch, m.Subscribe, m.Credit, m.Unsubscribe, m.Metadata, m.CreateTopic, m.AlterTopic,
        m.DeleteTopic, m.ListOffsets, m.DeleteRecords, m.InitProducer, m.Status, m.RaiseLevel,
        m.Ping,
        g.GroupHeartbeat, g.Commit, g.Cursors, g.ListGroups, g.DescribeGroup, g.DeleteGroup, g.ResetGroup, g.Sessions,
        t.InitTransactions, t.OpenTransaction, t.EndTransaction, t.Prepare, t.Settle, t.Watch, t.ListTransactions,
        t.Atomic, t.Transact,
        q.Work, q.SettleMessages, q.StopWork, q.StillWorking, q.FindQueues,
        q.FindHotQueues, q.CountQueues, q.PurgeQueues, q.ControlQueues, Poll, EndPoll,
        s.ListJobs, s.CancelJob, s.ExpediteJobs, s.FireTimers,
        d.PublishLater, d.CancelTimer, d.ListTimers, Spool,
        LookUpKey, PublishOnce, ChangeSchedule, ListSchedules,
        b.TakeCut, b.ReadCut, b.ResumeRestored, DescribeStore, ChangeStore,
        r.FindTogether, r.FindMessages, r.TraceMessages, r.RecordTrace, r.ReadEvents,
        n.ListNodes, n.InviteNode, n.JoinCluster, n.DrainNode, n.RemoveNode, n.SetReplicas, n.PauseMoves,
        n.ConfigureCluster, n.SetGroups,
        DescribeTls,
        WriteMirror, DescribeMirror, ReadJobState, WriteJobState,
        u.Login, u.WhoAmI, u.ChangeUsers, u.ListUsers, u.ListTokens, u.ListDenials, u.ReadUsers, u.CopyUsers,
    )
}  # fmt: skip
REPLIES: dict[int, type[m.WireMessage]] = {
    kind.TYPE: kind
    for kind in (
        m.HelloReply, m.ProduceReply, m.FetchReply, m.SubscribeReply, m.UnsubscribeReply, m.MetadataReply,
        m.TopicReply, m.ListOffsetsReply, m.InitProducerReply, m.StatusReply, m.RaiseLevelReply, m.Pong,
        m.Deliver, m.SubscriptionEnded,
        m.DeleteRecordsReply, m.LeaderChanged, m.TopicsChanged, m.ErrorReply,
        g.GroupHeartbeatReply, g.CommitReply, g.CursorsReply, g.ListGroupsReply, g.DescribeGroupReply,
        g.DeleteGroupReply, g.ResetGroupReply, g.SessionsReply, g.GroupChanged,
        t.InitTransactionsReply, t.OpenTransactionReply, t.EndTransactionReply, t.PrepareReply, t.SettleReply,
        t.WatchReply, t.ListTransactionsReply, t.AtomicReply, t.TransactReply, t.CheckBack,
        q.WorkReply, q.SettleMessagesReply, q.StopWorkReply, q.StillWorkingReply, q.FindQueuesReply, q.Taken,
        q.WorkEnded, q.FindHotQueuesReply, q.CountQueuesReply, q.PurgeQueuesReply, q.ControlQueuesReply,
        PollReply, EndPollReply, s.ListJobsReply, s.CancelJobReply, s.ExpediteJobsReply, s.FireTimersReply,
        d.PublishLaterReply, d.CancelTimerReply, d.ListTimersReply, SpoolReply,
        LookUpKeyReply, PublishOnceReply, ChangeScheduleReply, ListSchedulesReply,
        b.TakeCutReply, b.ReadCutReply, b.ResumeRestoredReply, DescribeStoreReply, ChangeStoreReply,
        r.FindTogetherReply, r.FindMessagesReply, r.TraceMessagesReply, r.RecordTraceReply, r.ReadEventsReply,
        n.ListNodesReply, n.JoinClusterReply, n.NodesReply,
        DescribeTlsReply,
        WriteMirrorReply, DescribeMirrorReply, ReadJobStateReply,
        u.LoginReply, u.WhoAmIReply, u.ChangeUsersReply, u.ListUsersReply, u.ListTokensReply, u.ListDenialsReply,
        u.ReadUsersReply, u.Throttled,
    )
}  # fmt: skip


def reply_of(request: type[m.WireMessage]) -> type[m.WireMessage]:
    """Return the class of a request's reply."""
    return REPLIES[request.TYPE + 128]
