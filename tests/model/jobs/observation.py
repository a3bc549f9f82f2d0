"""Reading everything that a user can see of a topic with queues."""

from dataclasses import dataclass, field

import corgi
from model.jobs.comparison import listed_states
from model.jobs.records import KEYS, MAIN, OUTPUTS, TOPIC

SETTINGS = ("queue_messages_max", "queue_age_ms", "max_bytes")


@dataclass
class GroupObservation:
    """One consumer group. Only a thorough observation has the fields after ``stats``."""

    jobs: list
    stats: corgi.QueueStats
    controls: corgi.QueueControls | None = None
    filter: dict | None = None
    letters: list = field(default_factory=list)
    queues: dict = field(default_factory=dict)  # the values that ``peek`` returns for some keys


@dataclass
class Observation:
    is_thorough: bool
    groups: dict = field(default_factory=dict)
    timers: list = field(default_factory=list)
    outcomes: dict = field(default_factory=dict)  # what the callers that no longer wait were told
    statuses: dict = field(default_factory=dict)
    notified: set = field(default_factory=set)  # the groups and IDs of running messages whose ``cancelled`` is true
    outputs: list | None = None
    failures: dict = field(default_factory=dict)  # of the batches whose callbacks are new
    callbacks_due: int | None = None
    schedules: list = field(default_factory=list)
    settings: dict = field(default_factory=dict)


async def observe(run, state, *, thorough):
    """Read the product. ``state`` only saves requests: the counts reveal a job in a listing that is left out."""
    mq = run.mq
    seen = Observation(thorough)
    for group in state.groups:
        seen.groups[group] = await _observe_group(run, state, group, thorough)
    if state.timers or thorough:
        seen.timers = await _list_jobs(mq, MAIN, "delayed")
    if thorough or any(batch.has_ended for batch in state.batches.values()):
        seen.outputs = [int(message.value) async for message in mq.replay(OUTPUTS)]
        for number in state.batches.keys() & seen.outputs:
            seen.failures[number] = (await run.batches[number].result()).failed
    if thorough and state.batches:
        counts = await mq.queues.stats(TOPIC + ".batches", group=MAIN)
        seen.callbacks_due = counts.ready + counts.running
    if thorough:
        seen.statuses = {number: await handle.status() for number, handle in run.handles.items()}
        seen.schedules = await mq.schedules.list(TOPIC)
        config = (await mq.topics.describe(TOPIC)).config
        seen.settings = {name: int(config[name]) for name in SETTINGS if name in config}
    seen.outcomes = {number: task.result() for number, task in run.waiters.items() if task.done()}
    seen.notified = {job for job, attempt in run.attempts.items() if attempt.message.cancelled}
    return seen


async def _observe_group(run, state, group, thorough):
    mq = run.mq
    expected = {one for job, view in state.views(group) for one in listed_states(state, job, view)}
    jobs = []
    for job_state in ("waiting", "ready", "retrying", "running"):
        if thorough or job_state in expected:
            jobs += await _list_jobs(mq, group, job_state)
    seen = GroupObservation(jobs, await mq.queues.stats(TOPIC, group=group))
    if not thorough:
        return seen
    seen.controls = await mq.queues.controls(TOPIC, group=group)
    seen.filter = await mq.groups.get_filter(group, TOPIC)
    if seen.stats.dead:
        seen.letters = [int(letter.value) async for letter in mq.dead_letters(TOPIC, group=group).unresolved()]
    if not state.has("priorities"):
        key = KEYS[len(state.log) % len(KEYS)]
        messages = await mq.queues.peek(TOPIC, key, group=group, limit=1000)
        seen.queues[key] = [int(message.value) for message in messages]
    return seen


async def _list_jobs(mq, group, state):
    page = await mq.jobs.list(TOPIC, group=group, state=state)
    jobs = list(page.items)
    while page.next is not None:
        page = await mq.jobs.list(TOPIC, group=group, state=state, after=page.next)
        jobs += page.items
    return jobs
