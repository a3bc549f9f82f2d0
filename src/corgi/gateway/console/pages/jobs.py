"""A consumer group's jobs by state, and the actions that cancel them or run them now."""

from __future__ import annotations

from functools import partial
from typing import Any

from corgi import Page
from corgi._internal import is_job_id, pause_check
from corgi.gateway.console.formats import count, url
from corgi.gateway.console.visit import ROWS, Redirect, Result, View, Visit, confirm, page

STATES = ("running", "ready", "retrying", "waiting", "delayed")
FINISHED_STATES = (None, "succeeded", "failed", "dead", "cancelled", "purged", "expired")
_TONES = {"succeeded": "good", "failed": "warn", "dead": "bad", "expired": "warn"}


async def jobs(visit: Visit) -> Result:
    """Which jobs are running or waiting?"""
    topic, group, after = visit.query["topic"], visit.query["group"], visit.query["after"] or None
    state: Any = visit.query["state"] or STATES[0]
    task = visit.query["task"].strip() or None
    if task is not None and is_job_id(task):
        return Redirect(url("/job", id=task))
    listing = partial(visit.mq.jobs.list, topic, group=group, limit=ROWS)
    by_id = [] if task is None or after else (await listing(state=None, task_id=task)).items
    if by_id:  # show the state that the task is in
        if all(job.state != state for job in by_id):
            state = by_id[0].state
        found = Page([job for job in by_id if job.state == state], None)
    else:
        found = await listing(state=state, after=after, task_name=task)
    await visit.decoding.load([job.message for job in found.items])
    is_paused = await pause_check(visit.mq.queues, topic, group)
    return page(
        "jobs", topic=topic, group=group, state=state, states=STATES, found=found, task=task, is_paused=is_paused
    )


async def finished(visit: Visit) -> Result:
    """How have the latest jobs ended?"""
    topic, group, after = visit.query["topic"], visit.query["group"], visit.query["after"] or None
    state: Any = visit.query["state"] or None
    found = await visit.mq.jobs.finished(topic, group=group, state=state, after=after, limit=ROWS)
    await visit.decoding.load([job.message for job in found.items])
    return page("finished", topic=topic, group=group, state=state, states=FINISHED_STATES, found=found, tones=_TONES)


async def cancel(visit: Visit) -> Result:
    """Cancel a job, after confirmation."""
    job, group = visit.query["job"], visit.query["group"]
    if visit.form is None:
        effects = [f"{group} will not receive it again. Other consumer groups are not affected."]
        effects += ["If it is running, its handler is asked to stop. The next job of its key waits until it has."]
        if _is_timer(job):
            effects = ["It will never be published, so no consumer group receives it."]
        return confirm(f"Cancel the job {job}?", effects, "Cancel job", _back(visit))
    result = await visit.mq.jobs.cancel(job, group=group)
    progress = "was running" if result.running else "had run before" if result.started else "had not started"
    return Redirect(_back(visit), f"Cancelled the job. It {progress}.")


async def run_now(visit: Visit) -> Result:
    """End the wait of one job, or of all jobs in a state, after confirmation."""
    job, topic, group = visit.query["job"], visit.query["topic"], visit.query["group"]
    state: Any = visit.query["state"]
    if visit.form is None:
        delayed = _is_timer(job) if job else state == "delayed"
        effect = "Delayed jobs are published at once, for all consumer groups." if delayed else "Attempts are kept."
        title = f"Run the job {job} now?" if job else f"Run all {state} jobs of {topic} now?"
        effects = [effect, "Earlier jobs of the same key, pauses and limits still apply."]
        return confirm(title, effects, "Run now", _back(visit), gentle=True)
    if job:
        await visit.mq.jobs.run_now(job, group=group)
        return Redirect(_back(visit), "The job is due now.")
    ended = await visit.mq.jobs.run_all_now(topic, group=group, state=state)
    return Redirect(_back(visit), f"Ended the wait of {count(ended, 'job')}.")


def _is_timer(job: str) -> bool:
    return "@" not in job and not is_job_id(job)


def _back(visit: Visit) -> str:
    return url("/queues/jobs", **{name: visit.query[name] for name in ("topic", "group", "state")})


ROUTES: dict[str, View] = {
    "/queues/jobs": jobs,
    "/queues/finished": finished,
    "/queues/jobs/cancel": cancel,
    "/queues/jobs/run-now": run_now,
}
