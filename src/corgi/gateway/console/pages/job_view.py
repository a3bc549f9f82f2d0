"""One job, by an ID of any form: what its page and the confirmations of its actions know about it."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import NamedTuple, cast

from corgi import CorgiError, Job, JobChild, JobStatus, JobStep
from corgi._internal import JobSnapshot, await_snapshot, is_job_id, is_stored_id, job_in_any_state, located_id
from corgi.base.jobs.job_results import State
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.gateway.console.formats import count
from corgi.gateway.console.pages.search import groups_of
from corgi.gateway.console.visit import ROWS, Visit

CHILDREN_NAMED = 10  # in a confirmation
_OBSTACLES = ("paused", "limited", "no_worker")
_HINT = "check the ID, or search for the job's name or key"


class JobView(NamedTuple):
    """A job. One that was not submitted has a ``snapshot`` with only its state and its error.

    Attributes:
        group: The consumer group, or "" if the viewer may not describe the topic.
        stored: None if its message was deleted, or the viewer may not read it.
    """

    topic: str
    group: str
    snapshot: JobSnapshot
    stored: Job | None

    @property
    def is_submitted(self) -> bool:
        return is_job_id(self.snapshot.id)

    @property
    def waits(self) -> list[JobStep]:
        """The steps that it waits for."""
        return [step for step in self.snapshot.status.steps if step.state == "waiting"]

    @property
    def can_run_now(self) -> bool:
        state = self.snapshot.status.state
        return state in ("delayed", "retrying") or (state == "waiting" and not self.waits)


async def view_of(visit: Visit, id_: str) -> JobView:
    """Look up a job in the consumer group of the query, by default the topic's own. Raises "unknown-job"."""
    if not (is_job_id(id_) or is_stored_id(id_)):
        raise CorgiError("unknown-job", f"{id_[:300]!r} was not found: it is not the ID of a job", hint=_HINT)
    topic, group = id_.partition("~")[0].partition("/")[0], visit.query["group"]
    snapshot = await await_snapshot(visit.mq.job(id_)) if is_job_id(id_) else None
    if snapshot is not None and "~name=" in id_ and snapshot.status.state != "unknown":
        snapshot = snapshot._replace(id=await located_id(visit.mq, id_))  # an action must not reach a later holder
    stored, results_group = None, ""
    try:
        described = await visit.mq.topics.describe(topic)
        results_group = ParsedSettings.of(described.config).results_group
        if not (group or results_group):
            await visit.monitor.groups.get()
        group = (snapshot and results_group) or group or next(iter(groups_of(visit, described)), results_group)
        stored = await job_in_any_state(visit.mq.jobs, id_, group)
    except CorgiError as error:
        if snapshot is None or error.code not in ("permission-denied", "unknown-topic"):
            raise
    if snapshot is not None:
        return JobView(topic, group, snapshot, stored)
    if stored is None:
        text = f"the job {id_} was not found: the ID is wrong, its message was deleted, or a new job continues it"
        raise CorgiError("unknown-job", text, hint=_HINT)
    if stored.job_id and group == results_group:
        return JobView(topic, group, await await_snapshot(visit.mq.job(stored.job_id)), stored)
    status = JobStatus(cast("State", stored.state), stored.error if stored.ended_ms else "")
    return JobView(topic, group, JobSnapshot(stored.id, status), stored)


async def obstacle_of(visit: Visit, view: JobView) -> str:
    """Return why a job that is due does not start, such as a pause or a missing worker, or ""."""
    if view.stored is None or view.stored.state not in ("ready", "retrying"):
        return ""
    message = view.stored.message
    [trace] = await visit.mq.trace(view.topic, at=(message.partition, message.offset), include_deleted=True)
    return next((event.text for event in trace.events if event.group == view.group and event.kind in _OBSTACLES), "")


async def current_states(visit: Visit, children: Iterable[JobChild]) -> dict[str, str]:
    """Return by their IDs the states of the first children whose outcomes their caller lacks."""

    async def state_of(id_: str) -> str:
        try:
            return (await visit.mq.job(id_).status()).state
        except CorgiError as error:
            if error.code != "permission-denied":
                raise
            return "unfinished"

    ids = [child.id for child in children if child.id and child.state == "unfinished"][:ROWS]
    return dict(zip(ids, await asyncio.gather(*map(state_of, ids)), strict=True))


def name_children(verb: str, children: Sequence[tuple[JobStep, JobChild]]) -> list[str]:
    """Return the line of a confirmation that says what happens to any children, and names the first ones."""
    if not children:
        return []
    names = [f"{(child.id or 'one').partition('~')[0]} ({step.name})" for step, child in children[:CHILDREN_NAMED]]
    rest = f" and {len(children) - len(names):,} more" if len(children) > len(names) else ""
    return [f"It {verb} {count(len(children), 'child job')}: {', '.join(names)}{rest}."]
