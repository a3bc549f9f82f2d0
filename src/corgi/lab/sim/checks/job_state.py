"""A partition's job state in a form that is equal in a primary and its standby."""

from typing import NamedTuple

from corgi.base.ids import TopicId
from corgi.base.jobs.queue_controls import NO_CONTROLS, Controls
from corgi.core.state.machine import Machine
from corgi.core.state.queues.settled import Settled

WAIT_UNIT_MS = 600_000  # each Paxos group has its own elapsed time, so only waits far beyond a run can be compared

Place = tuple[TopicId, int]


class Retry(NamedTuple):
    """A backoff, or with a ``holder`` a timed lease. ``wait`` is in WAIT_UNIT_MS."""

    offset: int
    attempts: int
    wait: int
    holder: int


class GroupJobs(NamedTuple):
    waiting: list[int]
    retries: list[Retry]
    controls: Controls


class JobState(NamedTuple):
    """``groups`` omits the consumer groups that have done nothing. ``timers`` has due times."""

    end: int
    groups: dict[str, GroupJobs]
    timers: list[int]
    schedules: list[tuple[str, str, int, int]]


def job_state(machine: Machine, place: Place) -> JobState:
    log = machine.partitions[place]
    groups = {}
    for name, settled in machine.settled.by_partition.get(place, {}).items():
        jobs = _group_jobs(settled, log.end, machine.elapsed_ms)
        if jobs != GroupJobs(list(range(log.end)), [], NO_CONTROLS):
            groups[name] = jobs
    timers = sorted(one.due_ms for _, one in machine.timers.by_id.items() if (one.topic, one.partition) == place)
    schedules = [one for one in machine.schedules.by_key.values() if (one.topic, one.partition) == place]
    return JobState(
        log.end, groups, timers, sorted((one.name, one.cron, one.next_ms, one.last_ms) for one in schedules)
    )


def _group_jobs(settled: Settled, end: int, elapsed_ms: int) -> GroupJobs:
    retries = [
        Retry(offset, tried.attempts, round(max(0, tried.not_before_ms - elapsed_ms) / WAIT_UNIT_MS), tried.holder)
        for offset, tried in settled.tries.entries()
        if not settled.has(offset)
    ]
    return GroupJobs(list(settled.open_in(0, end)), retries, settled.controls)
