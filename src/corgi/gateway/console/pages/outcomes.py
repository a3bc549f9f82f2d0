"""A job's page: its state, last error, next attempt, progress, steps and result."""

import json
import time
from collections import Counter
from collections.abc import AsyncIterator
from typing import NamedTuple

from corgi import CorgiError, MessageTrace
from corgi._internal import JobSnapshot, await_snapshot, notable_children, submitted_id
from corgi.gateway.console.pages.job_view import current_states, obstacle_of, view_of
from corgi.gateway.console.payloads import Payload, payload
from corgi.gateway.console.timeline import Timeline
from corgi.gateway.console.visit import Download, Result, View, Visit, page

FAILED_JOBS_MAX = 50  # of a batch that are listed
CHILDREN_SHOWN = 5  # of each call in the list of steps, which links to the others
_TONES = {"succeeded": "good", "dead": "bad", "retrying": "warn", "running": "info", "cancelled": "idle"}
_NEUTRAL = ("waiting", "sent", "unfinished", "old", "new", "ready", "delayed")
_STEP_TONES = _TONES | {"failed": "bad"} | dict.fromkeys(_NEUTRAL, "idle")


class Outcome(NamedTuple):
    """A job, as the template ``outcome.html`` shows it. ``failed`` has the ID and state of a batch's first failures."""

    job: JobSnapshot
    tone: str
    progress: str
    result: Payload | None
    counts: dict[str, int]
    failed: list[tuple[str, str]]


async def job(visit: Visit) -> Result:
    """What has become of this job? The page of a submitted one also works after its message is deleted."""
    view = await view_of(visit, visit.query["id"])
    snapshot = view.snapshot
    steps = snapshot.status.steps
    if chosen := [step for step in steps if step.name == visit.query["step"]]:
        shown = visit.slice(list(enumerate(chosen[0].children)))
        rows = [(chosen[0], shown.rows)]
    else:
        shown = visit.slice(steps)
        rows = [(step, notable_children(step, CHILDREN_SHOWN)) for step in shown.rows]
    outcome = _shown(snapshot, visit.query["as"])
    states = await current_states(visit, [child for _, children in rows for _, child in children])
    await visit.decoding.load([view.stored.message] if view.stored else [])
    return page(
        "job", outcome=outcome, view=view, steps=rows, shown=shown, is_one_call=bool(chosen), tones=_STEP_TONES,
        states=states, timeline=Timeline(steps, time.time(), has_ended=snapshot.status.ended),
        obstacle=await obstacle_of(visit, view),
    )  # fmt: skip


async def result(visit: Visit) -> Result:
    """The exact bytes of the result."""
    snapshot = await _snapshot(visit)
    if (data := snapshot.result) is None:
        raise CorgiError("not-found", f"the job has no result, and its state is {snapshot.status.state}")

    async def chunks() -> AsyncIterator[bytes]:
        yield data

    return Download("result.bin", "application/octet-stream", chunks())


async def outcome_of(visit: Visit, trace: MessageTrace) -> Outcome | None:
    """Return the outcome of the job in a message, unless it was not submitted or the user may not see it."""
    due_ms = next((event.again for event in trace.events if event.kind == "scheduled"), 0)
    job_id = submitted_id(trace.message, trace.timer, due_ms)
    if not job_id or any(event.kind in ("aborted", "uncommitted") for event in trace.events):
        return None
    try:
        if not (await visit.mq.topics.describe(trace.message.topic)).config.get("results_group"):
            return None  # a copy, such as a dead letter
        return _shown(await await_snapshot(visit.mq.job(job_id)), "")
    except CorgiError as error:
        if error.retryable:
            raise
        return None


async def _snapshot(visit: Visit) -> JobSnapshot:
    return await await_snapshot(visit.mq.job(visit.query["id"]))


def _shown(job: JobSnapshot, form: str) -> Outcome:
    status, batch = job.status, job.batch
    failed = [] if batch is None else [(batch.jobs[at], state) for at, state in batch.failed.items()]
    return Outcome(
        job,
        _TONES.get(status.state, "warn" if status.ended else "idle"),
        "" if status.progress is None else json.dumps(status.progress, ensure_ascii=False),
        None if job.result is None else payload(job.result, form),
        Counter([state for _, state in failed]),
        list(failed[:FAILED_JOBS_MAX]),
    )


ROUTES: dict[str, View] = {"/job": job, "/job/result": result}
