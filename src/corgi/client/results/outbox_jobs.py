"""Jobs and values from a stored outbox: their options, and the requests that a relay makes for them (ADR 91)."""

import time
from collections.abc import Sequence
from secrets import token_hex
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.jobs.job_results import token_of
from corgi.base.records import Header
from corgi.client.codecs import Encoded, encode_sent
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import JobAddress, new_token, parse_id, unlocated
from corgi.client.journals.requests import check_size, id_of_value, step_name
from corgi.client.results.api import SubmitApi
from corgi.client.results.job import known_address
from corgi.client.results.names import submit_named
from corgi.client.results.snapshots import send_or_refuse
from corgi.client.transport.requests import ask_for
from corgi.client.values.supplements import supplement_of, supplemented
from corgi.wire.name_messages import ClaimName, ClaimNameReply
from corgi.wire.outcome_messages import RecordJobs, RecordJobsReply

RECORD_S = 300.0  # after a relay's crash, the leader searches all messages that have arrived since


class OutboxValue(NamedTuple):
    """A value for a job, as an outbox stores it. ``data`` is its JSON."""

    topic: str
    job_id: str
    name: str
    data: bytes
    supplement: bytes
    dedup_id: str

    @classmethod
    def of(cls, job: JobAddress, name: str, value: object, dedup_id: str | None, type_: object = None) -> OutboxValue:
        """Validate the arguments of ``send_in``. Without an ID, it gets one that only its relays repeat."""
        encoded = encode_sent(value, type_)
        check_size(encoded, f"the value for {step_name(name)!r}")
        id_ = token_hex(16) if dedup_id is None else id_of_value(dedup_id)
        return cls(job.topic, job.id, name, bytes(encoded), supplement_of(encoded), id_)


def check_outbox_jobs(route: TopicRoute) -> None:
    """Raise CorgiError unless jobs that are sent to this topic can be recorded."""
    if not route.settings.results_group:
        raise CorgiError("invalid-argument", f"the topic {route.name!r} was created without results")


async def record_outbox_jobs(mq: SubmitApi, route: TopicRoute, partition: int, tokens: Sequence[bytes]) -> None:
    """Have the leader record the offsets of committed jobs. Repeating this changes nothing."""
    request = RecordJobs(route.topic, partition, tuple(tokens))
    await ask_for(mq._shell, request, RecordJobsReply, group=int(route.groups[partition]), timeout_s=RECORD_S)


async def check_outbox_requests(mq: SubmitApi, route: TopicRoute, partition: int) -> None:
    """Raise CorgiError unless the cluster accepts named jobs and values for a partition now. This stores nothing."""
    check_outbox_jobs(route)
    token = new_token(mq._shell)
    request = ClaimName(route.topic, partition, token.decode(), "clear", token)
    await ask_for(mq._shell, request, ClaimNameReply, group=int(route.groups[partition]))


async def submit_outbox_job(
    mq: SubmitApi,
    route: TopicRoute,
    name: str,
    fields: tuple[bytes | None, bytes | None, Sequence[Header]],
    partition: int | None,
    due: tuple[int, int],
    created_ms: int,
) -> None:
    """Submit a job whose headers have its token, unless a job has the name.

    A delay counts from ``created_ms``, so that the jobs of a key become due in the order of their rows.
    """
    if delay_ms := due[0]:
        ahead_ms = 1000 * round(mq._shell.wall() - time.time())  # only a test's clock is ahead
        due = 0, created_ms + ahead_ms + delay_ms
    await submit_named(mq._shell, route, name, token_of(fields[2]) or b"", fields, partition, due)


async def located_id(mq: SubmitApi, job_id: str) -> str:
    """Return an ID that no other job can take over, as it can a name. Raises "unknown-job"."""
    address = await known_address(mq._shell, parse_id(job_id))
    has_position = address.query.offset >= 0 or address.query.timer
    return (address if has_position else unlocated(address.topic, address.query.token)).id


async def send_outbox_value(
    mq: SubmitApi, job_id: str, name: str, data: bytes, supplement: bytes, dedup_id: str
) -> None:
    """Send the fields of an ``OutboxValue``. Raises CorgiError if the job does not get it."""
    await send_or_refuse(mq.job(job_id), name, Encoded(supplemented(data, supplement)), dedup_id)
