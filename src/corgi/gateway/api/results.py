"""Submitting jobs, requests and batches, and waiting for their outcomes. A job's URL works on any gateway."""

import asyncio
from collections.abc import AsyncIterator
from typing import Annotated, Any
from urllib.parse import urlencode

import msgspec
from litestar import Response, delete, get, post
from litestar.params import JSONBody, QueryParameter
from msgspec import Meta

from corgi import CorgiError, JobStatus, JobStep, Message, SubmittedJob
from corgi._internal import (
    JobSnapshot,
    await_snapshot,
    cancel_or_refuse,
    finish_with_result,
    send_or_refuse,
    snapshot_of,
    start_task,
)
from corgi.base.jobs.flows import NAME_CHARACTERS_MAX
from corgi.base.jobs.job_results import State
from corgi.gateway.api.common import DURATION_PATTERN, Client, Name, Shared, TopicPath, bytes_of, seconds_of
from corgi.gateway.api.publishing import ABSENT, Options, single_message, value_of
from corgi.gateway.api.reading import ready_event
from corgi.gateway.api.request_headers import traced
from corgi.gateway.bodies import GatewayRequest
from corgi.gateway.context import Gateway
from corgi.gateway.limits import BATCH_MESSAGES_MAX, WAIT_S_MAX
from corgi.gateway.messages import text_or_base64
from corgi.gateway.responses import Encoded, EventStream, event

JobId = Annotated[str, QueryParameter(name="id", description="The ID of a submitted job or batch.", max_length=1_000)]
Receipt = Annotated[str, QueryParameter(description="The receipt of the received job.", max_length=2_000)]
Wait = Annotated[
    str, QueryParameter(description="How long to wait for the job to end, at most `60s`.", pattern=DURATION_PATTERN)
]
Unique = Annotated[
    str | None,
    QueryParameter(description="A name. While a job with it and the same key is unfinished, that job is returned."),
]
JobName = Annotated[
    str | None, QueryParameter(description="Makes `TOPIC~name=NAME` its ID. If a job has the name, that is returned.")
]
_SUBMIT = {"raw_body": True, "query": Options, "query_except": ("timestamp",), "idempotent": True}
_REQUEST = {"raw_body": True, "query": Options, "query_except": ("timestamp", "delay", "deliver_at", "expires")}


class Submitted(msgspec.Struct):
    """A job or a batch that is stored.

    Attributes:
        id: Its ID. Keep it as private as the result.
        url: The path at which to read it, wait for it or cancel it. The header `Location` has it too.
        events_url: The path of its event stream.
        duplicate: Nothing was stored, because this earlier job has the same `Idempotency-Key`, `unique` or `name`.
    """

    id: str
    url: str
    events_url: str
    duplicate: bool


class SubmittedBatch(Submitted):
    """A batch that is stored.

    Attributes:
        jobs: The ID of each of its jobs, in order. A duplicate has none; they are in its outcome.
    """

    jobs: list[str]


class JobReply(msgspec.Struct, omit_defaults=True, kw_only=True):
    """The return value of a job's handler.

    Attributes:
        result: The result, if it is UTF-8 text. If the handler has returned nothing, both fields are absent.
        result_base64: The result, if it is not.
    """

    result: str | None = None
    result_base64: str | None = None


class JobOutcome(JobReply, kw_only=True):
    """The state of a submitted job or batch.

    Attributes:
        id: Its ID.
        state: Its state.
        ended: Whether it has ended, in any way.
        error: The error of a dead job, or a further explanation of another ending, or empty.
        progress: The JSON value that its handler has last reported, or null.
        jobs: For a batch that has succeeded, the ID of each of its jobs.
        failed: For such a batch, the state of each job that has not succeeded, by its position in `jobs`.
        steps: If the job has steps, each one with its children, but without its value.
    """

    id: str
    state: State
    ended: bool
    error: str
    progress: Any
    jobs: list[str] | None = None
    failed: dict[str, State] | None = None
    steps: list[JobStep] | None = None


class SentValue(msgspec.Struct, forbid_unknown_fields=True):
    """A value for a job that waits for it, or will.

    Attributes:
        name: The name that the job passes to `wait_for`.
        value: Any JSON, of at most 512 KiB.
        dedup_id: A repeated ID counts once.
    """

    name: Annotated[str, Meta(min_length=1, max_length=NAME_CHARACTERS_MAX)]
    value: Any
    dedup_id: str | None = None


class BatchItem(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """A job of a batch. It has one of the three value fields.

    Attributes:
        key: The key, as text.
        key_base64: The key in Base64, if it is not text.
        value: The value, as text.
        value_base64: The value in Base64.
        json: The value as any JSON, which is stored as it was written.
        headers: The headers.
    """

    key: str | None = None
    key_base64: str | None = None
    value: str | None = None
    value_base64: str | None = None
    json: msgspec.Raw = ABSENT
    headers: dict[str, str | None] = {}


class BatchCallback(BatchItem, kw_only=True):
    """The message to publish once, when all jobs of a batch have ended.

    Attributes:
        topic: Its topic.
    """

    topic: Name


class NewJobBatch(msgspec.Struct, forbid_unknown_fields=True):
    """Jobs to submit atomically.

    Attributes:
        jobs: The jobs.
        then: The callback.
    """

    jobs: Annotated[list[BatchItem], Meta(max_length=BATCH_MESSAGES_MAX)]
    then: BatchCallback | None = None


@post("/topics/{topic:str}/jobs", status_code=202, opt=_SUBMIT)
async def submit_job(
    request: GatewayRequest, gateway: Shared, mq: Client, topic: TopicPath, unique: Unique = None, name: JobName = None
) -> Response[Submitted]:
    """Submit a job

    Stores a job in a topic that was created with `results`. The body and the headers are treated as in a publish.
    """
    value, arguments = await single_message(request.scope, request.receive, ignored=("unique", "name"))
    job = await traced(request.scope["headers"], mq.submit(topic, value, unique=unique, name=name, **arguments))
    url, events_url = _urls(gateway, job.id)
    return Response(Submitted(job.id, url, events_url, job.duplicate), headers={"location": url})


@post("/topics/{topic:str}/job-batches", status_code=202, opt={"idempotent": True})
async def submit_job_batch(
    request: GatewayRequest, gateway: Shared, mq: Client, topic: TopicPath, data: JSONBody[NewJobBatch]
) -> Response[SubmittedBatch]:
    """Submit a batch of jobs

    Stores all jobs and the callback, or nothing. The batch is a job itself, which succeeds when its jobs have ended.
    """
    jobs = [_message(topic, item) for item in data.jobs]
    then = None if data.then is None else _message(data.then.topic, data.then)
    dedup_id = request.headers.get("idempotency-key")
    batch = await traced(request.scope["headers"], mq.submit_batch(topic, jobs, then=then, dedup_id=dedup_id))
    url, events_url = _urls(gateway, batch.id)
    submitted = SubmittedBatch(batch.id, url, events_url, batch.duplicate, jobs=batch.jobs or [])
    return Response(submitted, headers={"location": url})


@post("/topics/{topic:str}/requests", status_code=200, opt=_REQUEST)
async def request_reply(
    request: GatewayRequest, gateway: Shared, mq: Client, topic: TopicPath, wait: Wait = "10s"
) -> Encoded[JobReply]:
    """Request a reply

    Submits a job and returns its result. The job is cancelled if the wait ends first (`timeout`), if no worker is
    attached (`no-worker`), or if the client disconnects. Any other ending is the error `job-failed`.
    """
    wait_s = seconds_of(wait, "wait", WAIT_S_MAX)
    value, arguments = await single_message(request.scope, request.receive, ignored=("wait",))
    results: list[bytes] = []
    async with gateway.open_stream(request.scope).running():
        results.append(await traced(request.scope["headers"], mq.request(topic, value, timeout=wait_s, **arguments)))
    if not results:
        hint = "a worker may have started it; repeat it if that is safe"
        raise CorgiError("outcome-unknown", "the gateway is stopping, and has withdrawn the request", hint=hint)
    text, encoded = text_or_base64(results[0])
    return Encoded(JobReply(result=text, result_base64=encoded))


@get("/job")
async def read_job(
    request: GatewayRequest, gateway: Shared, mq: Client, job_id: JobId, wait: Wait = "0s"
) -> Encoded[JobOutcome]:
    """Read a submitted job

    Returns its state, progress, steps and result, once it has ended or the wait is over. The status is 200 in every
    state, and 404 if the ID is wrong or its topic does not exist.
    """
    wait_s = seconds_of(wait, "wait", WAIT_S_MAX)
    job = mq.job(job_id)
    if wait_s:
        async with gateway.open_stream(request.scope).running():
            return Encoded(_outcome(await await_snapshot(job, wait_s)))
    return Encoded(_outcome(await await_snapshot(job)))


@get("/job/events", media_type="text/event-stream")
async def stream_job(request: GatewayRequest, gateway: Shared, mq: Client, job_id: JobId) -> EventStream[JobOutcome]:
    """Stream a submitted job's progress

    Sends a `ready` event, the current state, and the state at each new progress. The last event has `ended` set, and
    the result. Close an `EventSource` then, because it would reconnect.
    """
    stream = gateway.open_stream(request.scope)
    events = _JobEvents(mq.job(job_id))
    stream.cleanups.append(events.close)
    return EventStream(stream, ready_event(None) + await events.next(), events.read)


@delete("/job")
async def cancel_submitted_job(mq: Client, job_id: JobId) -> None:
    """Cancel a submitted job

    The right to publish is enough. The error is `job-over` if the job has already ended.
    """
    await cancel_or_refuse(mq.job(job_id))


@post("/job/values", status_code=204)
async def send_value(mq: Client, job_id: JobId, data: JSONBody[SentValue]) -> None:
    """Send a value to a job

    The right to publish is enough. Repeating the request with a `dedup_id` is harmless. The error is `job-over` if the
    job has ended without this value, and `invalid-step` if it was sent another one under this name.
    """
    await send_or_refuse(mq.job(job_id), data.name, data.value, data.dedup_id)


@post("/topics/{topic:str}/results", status_code=204, opt={"raw_value": True})
async def store_result(request: GatewayRequest, mq: Client, topic: TopicPath, receipt: Receipt) -> None:
    """Acknowledge a job with its result

    The request body is the result, whatever its type. It is stored atomically with the acknowledgement. Repeating the
    request is harmless: a job that has already ended keeps its outcome.
    """
    await finish_with_result(mq.leases, topic, receipt, await request.body())


class _JobEvents:
    """The events of one job. The wait for the next one continues while the stream sends a keep-alive comment."""

    def __init__(self, job: SubmittedJob[bytes]) -> None:
        self._job = job
        self._statuses: AsyncIterator[JobStatus] = job.follow(None)
        self._pending: asyncio.Task[bytes] | None = None
        self._was_seen = self._ended = False

    async def next(self) -> bytes:
        snapshot = await snapshot_of(self._job, await anext(self._statuses), was_seen=self._was_seen)
        self._was_seen, self._ended = True, snapshot.status.ended
        return event(msgspec.json.encode(_outcome(snapshot)))

    async def read(self, wait_s: float) -> bytes | None:
        if self._pending is None:
            if self._ended:
                return None
            self._pending = start_task(self.next())
        await asyncio.wait((self._pending,), timeout=wait_s)
        if not self._pending.done():
            return b""
        finished, self._pending = self._pending, None
        return finished.result()

    def close(self) -> None:
        if self._pending is not None and not (self._pending.cancel() or self._pending.cancelled()):
            self._pending.exception()  # so that it is not logged as unobserved


def _urls(gateway: Gateway, job_id: str) -> tuple[str, str]:
    path, query = f"{gateway.options.root_path}/v1/job", urlencode({"id": job_id})
    return f"{path}?{query}", f"{path}/events?{query}"


def _message(topic: str, item: BatchItem) -> Message[Any]:
    headers = tuple([(name, None if text is None else text.encode()) for name, text in item.headers.items()])
    return Message(topic=topic, key=bytes_of(item.key, item.key_base64, "key"), value=value_of(item), headers=headers)


def _outcome(snapshot: JobSnapshot) -> JobOutcome:
    status = snapshot.status
    outcome = JobOutcome(
        id=snapshot.id, state=status.state, ended=status.ended, error=status.error, progress=status.progress
    )
    outcome.result, outcome.result_base64 = text_or_base64(snapshot.result)
    outcome.steps = list(status.steps) or None
    if snapshot.batch is not None:
        outcome.jobs = snapshot.batch.jobs
        outcome.failed = {str(position): state for position, state in snapshot.batch.failed.items()}
    return outcome


HANDLERS = (
    submit_job,
    submit_job_batch,
    request_reply,
    read_job,
    stream_job,
    cancel_submitted_job,
    send_value,
    store_result,
)
