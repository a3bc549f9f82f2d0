"""The client's internals that the gateway and the adapters use. This module is not a public API.

``corgi.integration`` has deprecated aliases for some of these names, which must therefore keep working.
"""

from corgi.client.admin.job_fates import Fate, fates_of, is_replaced, was_run_now
from corgi.client.admin.job_search import RETRY_OF
from corgi.client.admin.jobs import job_by_id, jobs_of_task, retries_of
from corgi.client.admin.mirrors import consumer_groups
from corgi.client.admin.queues import checked_stats, count_messages
from corgi.client.admin.topics import history_of
from corgi.client.admin.unknown_groups import group_warnings_to
from corgi.client.arguments import as_datetime, between, seconds, seconds_in
from corgi.client.blocking.bridge import call_asynchronous
from corgi.client.consume.leases.lender import LeaseTerms, Lender
from corgi.client.consume.leases.queue_client import QueueClients
from corgi.client.consume.options import session_milliseconds
from corgi.client.consume.received import finish_running, keep_running
from corgi.client.consume.retry_policy import allows_attempt
from corgi.client.consume.timed import cached_settings, open_lender, receive_leases, settler_of
from corgi.client.consume.tracebacks import Reason
from corgi.client.decoding import DECODER_LOCK
from corgi.client.publish.prepared import Draft
from corgi.client.publish.transaction_api import prepared_messages_of
from corgi.client.transport import oauth
from corgi.client.transport.provider_http import check_url, request_json
from corgi.wire.queue_bounds import HOT_MAX
from corgi.wire.transaction_bounds import CHECK_LIMIT_MAX, CHECK_MS_MAX, CHECK_MS_MIN

__all__ = [
    "CHECK_LIMIT_MAX",
    "CHECK_MS_MAX",
    "CHECK_MS_MIN",
    "DECODER_LOCK",
    "HOT_MAX",
    "RETRY_OF",
    "Draft",
    "Fate",
    "LeaseTerms",
    "Lender",
    "QueueClients",
    "Reason",
    "allows_attempt",
    "as_datetime",
    "between",
    "cached_settings",
    "call_asynchronous",
    "check_url",
    "checked_stats",
    "consumer_groups",
    "count_messages",
    "fates_of",
    "finish_running",
    "group_warnings_to",
    "history_of",
    "is_replaced",
    "job_by_id",
    "jobs_of_task",
    "keep_running",
    "oauth",
    "open_lender",
    "prepared_messages_of",
    "receive_leases",
    "request_json",
    "retries_of",
    "seconds",
    "seconds_in",
    "session_milliseconds",
    "settler_of",
    "was_run_now",
]
