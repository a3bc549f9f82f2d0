"""A consumer group's jobs by state."""

from functools import partial
from typing import Any

from corgi import Page
from corgi._internal import is_job_id, pause_check
from corgi.gateway.console.formats import url
from corgi.gateway.console.visit import ROWS, Redirect, Result, View, Visit, page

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


ROUTES: dict[str, View] = {"/queues/jobs": jobs, "/queues/finished": finished}
