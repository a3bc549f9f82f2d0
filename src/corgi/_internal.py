"""The client's internals that the gateway and the adapters use. This module is not a public API."""

from corgi.base.jobs.job_headers import RETRY_OF
from corgi.client.admin.dead_letters import LetterIds, replay_copies
from corgi.client.admin.error_patterns import error_pattern
from corgi.client.admin.job_fates import Fate, acknowledged_by, fates_of, is_replaced, was_run_now, worker_name
from corgi.client.admin.job_lookup import JobQueue, Matches, is_stored_id, job_in_any_state, matches_in, search_jobs
from corgi.client.admin.job_records import parse_job_id
from corgi.client.admin.job_search import marked_jobs, was_sent
from corgi.client.admin.jobs import job_by_id, jobs_of_task, retries_of
from corgi.client.admin.mirrors import consumer_groups
from corgi.client.admin.named_letters import NamedSelection
from corgi.client.admin.queues import checked_stats, count_messages, count_succeeded, pause_check
from corgi.client.admin.unknown_groups import group_warnings_to
from corgi.client.admin.users import may_connect_again, renew_login
from corgi.client.app.app import wrap_submits
from corgi.client.app.declarations import is_function_of
from corgi.client.app.link import cluster_or_fixture
from corgi.client.arguments import (
    Headers,
    as_bytes,
    as_datetime,
    between,
    milliseconds,
    seconds,
    seconds_in,
    topic_name,
)
from corgi.client.blocking import green, limits
from corgi.client.blocking.bridge import call_asynchronous
from corgi.client.blocking.calls import Call, CallAbandonedError, Calls, ThreadWaiter, Waiter
from corgi.client.consume.defaults import BATCH, COMMIT_INTERVAL, REBALANCE_TIMEOUT, SESSION_TIMEOUT
from corgi.client.consume.handlers.supervision import handler_pool
from corgi.client.consume.leases.lender import LeaseTerms, Lender
from corgi.client.consume.leases.queue_client import QueueClients
from corgi.client.consume.options import session_milliseconds
from corgi.client.consume.partitions.start_offsets import retrieve_exception
from corgi.client.consume.queue_reader import acknowledge_durably, is_first_delivery
from corgi.client.consume.received import dead_letter_other, finish_running, keep_running, record_ending, tenure_of
from corgi.client.consume.retry_policy import allows_attempt
from corgi.client.consume.timed import cached_settings, finish_with_result, open_lender, receive_leases, settler_of
from corgi.client.consume.tracebacks import Reason
from corgi.client.core.routing import TopicRoute
from corgi.client.corgi import Connecting, connect_with_memory, has_password_file, options_of, outlast_refused_password
from corgi.client.decoding import DECODER_LOCK
from corgi.client.flows.replay.checkpoint_rows import CheckpointTable
from corgi.client.flows.replay.checkpoints import DATABASE_PROVIDERS, Guard, StepDatabase
from corgi.client.flows.replay.errors import StepError
from corgi.client.job_ids import is_job_id, named, unlocated
from corgi.client.lazy_client import LazyClient
from corgi.client.publish.direct import Handover, continuing
from corgi.client.publish.dropped_receipts import ReceiptOwner, receipt_owner
from corgi.client.publish.first_values import publish_first
from corgi.client.publish.job_options import job_headers
from corgi.client.publish.once import CopyId
from corgi.client.publish.prepared import Draft
from corgi.client.publish.publishing import direct_publisher_of, publish_unowned
from corgi.client.publish.timers import due_time, same_timer
from corgi.client.publish.transaction_api import prepared_messages_of
from corgi.client.results.options import OutboxJobOptions
from corgi.client.results.outbox_jobs import (
    OutboxValue,
    check_outbox_jobs,
    check_outbox_requests,
    located_id,
    record_outbox_jobs,
    send_outbox_value,
    submit_outbox_job,
)
from corgi.client.results.snapshots import (
    JobSnapshot,
    await_snapshot,
    cancel_or_refuse,
    notable_children,
    send_or_refuse,
    snapshot_of,
    submitted_id,
)
from corgi.client.tasks import start_task
from corgi.client.topics.api import history_of, read_previews
from corgi.client.topics.setting_texts import is_duration, setting_text
from corgi.client.trace_context import handled_from, with_current_trace
from corgi.client.transport import oauth
from corgi.client.transport.provider_http import check_url, provider_timeout_s, request_json
from corgi.client.transport.renewal_claims import claim_renewal
from corgi.client.transport.retry_after import Pause
from corgi.client.transport.write_calls import write_call
from corgi.wire.queue_bounds import HOT_MAX
from corgi.wire.transaction_bounds import CHECK_LIMIT_MAX, CHECK_MS_MAX, CHECK_MS_MIN

__all__ = [
    "BATCH",
    "CHECK_LIMIT_MAX",
    "CHECK_MS_MAX",
    "CHECK_MS_MIN",
    "COMMIT_INTERVAL",
    "DATABASE_PROVIDERS",
    "DECODER_LOCK",
    "HOT_MAX",
    "REBALANCE_TIMEOUT",
    "RETRY_OF",
    "SESSION_TIMEOUT",
    "Call",
    "CallAbandonedError",
    "Calls",
    "CheckpointTable",
    "Connecting",
    "CopyId",
    "Draft",
    "Fate",
    "Guard",
    "Handover",
    "Headers",
    "JobQueue",
    "JobSnapshot",
    "LazyClient",
    "LeaseTerms",
    "Lender",
    "LetterIds",
    "Matches",
    "NamedSelection",
    "OutboxJobOptions",
    "OutboxValue",
    "Pause",
    "QueueClients",
    "Reason",
    "ReceiptOwner",
    "StepDatabase",
    "StepError",
    "ThreadWaiter",
    "TopicRoute",
    "Waiter",
    "acknowledge_durably",
    "acknowledged_by",
    "allows_attempt",
    "as_bytes",
    "as_datetime",
    "await_snapshot",
    "between",
    "cached_settings",
    "call_asynchronous",
    "cancel_or_refuse",
    "check_outbox_jobs",
    "check_outbox_requests",
    "check_url",
    "checked_stats",
    "claim_renewal",
    "cluster_or_fixture",
    "connect_with_memory",
    "consumer_groups",
    "continuing",
    "count_messages",
    "count_succeeded",
    "dead_letter_other",
    "direct_publisher_of",
    "due_time",
    "error_pattern",
    "fates_of",
    "finish_running",
    "finish_with_result",
    "green",
    "group_warnings_to",
    "handled_from",
    "handler_pool",
    "has_password_file",
    "history_of",
    "is_duration",
    "is_first_delivery",
    "is_function_of",
    "is_job_id",
    "is_replaced",
    "is_stored_id",
    "job_by_id",
    "job_headers",
    "job_in_any_state",
    "jobs_of_task",
    "keep_running",
    "limits",
    "located_id",
    "marked_jobs",
    "matches_in",
    "may_connect_again",
    "milliseconds",
    "named",
    "notable_children",
    "oauth",
    "open_lender",
    "options_of",
    "outlast_refused_password",
    "parse_job_id",
    "pause_check",
    "prepared_messages_of",
    "provider_timeout_s",
    "publish_first",
    "publish_unowned",
    "read_previews",
    "receipt_owner",
    "receive_leases",
    "record_ending",
    "record_outbox_jobs",
    "renew_login",
    "replay_copies",
    "request_json",
    "retries_of",
    "retrieve_exception",
    "same_timer",
    "search_jobs",
    "seconds",
    "seconds_in",
    "send_or_refuse",
    "send_outbox_value",
    "session_milliseconds",
    "setting_text",
    "settler_of",
    "snapshot_of",
    "start_task",
    "submit_outbox_job",
    "submitted_id",
    "tenure_of",
    "topic_name",
    "unlocated",
    "was_run_now",
    "was_sent",
    "with_current_trace",
    "worker_name",
    "wrap_submits",
    "write_call",
]
