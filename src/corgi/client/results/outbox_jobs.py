"""Jobs from a stored outbox: their options, and the requests that let callers find them by their tokens (ADR 91)."""

from __future__ import annotations

from collections.abc import Sequence

from corgi.base.errors import CorgiError
from corgi.client.core.routing import TopicRoute
from corgi.client.publish.job_options import Expiry
from corgi.client.results.api import SubmitApi
from corgi.client.results.submitting import RequestOptions
from corgi.client.transport.requests import ask_for
from corgi.wire.outcome_messages import RecordJobs, RecordJobsReply

RECORD_S = 300.0  # after a relay's crash, the leader searches all messages that have arrived since


class OutboxJobOptions(RequestOptions, total=False):
    """The options of a job that is submitted through an outbox; see ``Corgi.publish``."""

    expires: Expiry | None


def check_outbox_jobs(route: TopicRoute) -> None:
    """Raise CorgiError unless jobs that are sent to this topic can be recorded."""
    if not route.settings.results_group:
        raise CorgiError("invalid-argument", f"the topic {route.name!r} was created without results")


async def record_outbox_jobs(mq: SubmitApi, route: TopicRoute, partition: int, tokens: Sequence[bytes]) -> None:
    """Have the leader record the offsets of committed jobs. Repeating this changes nothing."""
    request = RecordJobs(route.topic, partition, tuple(tokens))
    await ask_for(mq._shell, request, RecordJobsReply, group=int(route.groups[partition]), timeout_s=RECORD_S)
