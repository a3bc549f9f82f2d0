"""The states of jobs whose settlements have recorded why they ended, from feature level 9 on (ADR 89).

The reason belongs to an offset. So the job's token must be in the results topic or in the message, unless the offset
cannot have been used again.

Invariant: no state comes from the history of traces.
"""

from collections.abc import Mapping
from functools import partial

from corgi.base.ids import Offset
from corgi.base.jobs.job_results import Ending, ending_key, token_of
from corgi.base.jobs.settlements import EXPLANATIONS, FILTERED, STARTED_LATER, Cause
from corgi.broker.queues.outcomes.sources import SettledJob, Sources
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.ending_ranges import EndingRanges, Reason

_FORGOTTEN = Ending("result_expired")
_ENDINGS = {
    Reason.RESULT: Ending("succeeded"),
    Reason.NO_RESULT: Ending("no_result"),
    Reason.DEAD: Ending("dead"),
    Reason.DEAD_WITHOUT_ERROR: Ending("dead"),
    Reason.CANCELLED: Ending("cancelled"),
    Reason.PURGED: Ending("purged"),
    Reason.LIMITS: Ending("expired", EXPLANATIONS[Cause.LIMITS]),
    Reason.EXPIRY: Ending("expired", EXPLANATIONS[Cause.EXPIRY]),
    Reason.RETENTION: Ending("expired", EXPLANATIONS[Cause.RETENTION]),
    Reason.RESET: Ending("skipped", EXPLANATIONS[Cause.RESET]),
    Reason.LATE_START: Ending("skipped", STARTED_LATER),
    Reason.FILTERED: Ending("filtered", FILTERED),
    Reason.FORGOTTEN: _FORGOTTEN,
    Reason.REOPENED_FORGOTTEN: _FORGOTTEN,
}
_STORED = frozenset((Reason.CANCELLED, Reason.PURGED, Reason.LIMITS, Reason.EXPIRY))  # also in the results topic
_READ = frozenset((Reason.DEAD, Reason.DEAD_WITHOUT_ERROR, Reason.FORGOTTEN, Reason.REOPENED_FORGOTTEN))
_SWEPT = frozenset((Reason.RETENTION, Reason.RESET, Reason.LATE_START))  # these do not replace an earlier ending


def last_ending(endings: EndingRanges, implied_from: int, job: SettledJob) -> tuple[int, Reason | None]:
    """Return the offset of the job's message that has ended last, and why. None: it has ended before level 9."""

    offset = max(job.offset, *job.messages, key=partial(_time_of, endings)) if job.messages else job.offset
    reason = endings.at(offset).reason
    if reason is Reason.NONE and offset >= implied_from:
        return offset, Reason.RESULT
    return offset, reason if reason in _ENDINGS else None


def never_handled(endings: EndingRanges, log: PartitionLog, offsets: Mapping[int, int]) -> set[int]:
    """Return the jobs that the broker has ended in this cluster, and that were never reopened."""
    first = log.end if log.mirror is not None else max(endings.reopened_to, log.promoted_at)
    return {index for index, offset in offsets.items() if offset >= first and endings.at(offset).reason in _STORED}


async def explain(sources: Sources, jobs: Mapping[int, SettledJob], reasons: Mapping[int, Reason]) -> dict[int, Ending]:
    """Return the endings of these jobs, except for those that a later copy continues."""
    stored = await _stored(sources, jobs, reasons)
    confirmed = await _confirmed(sources, {index: jobs[index] for index in reasons if reasons[index] in _STORED})
    endings = {index: _ENDINGS[reasons[index]] for index in confirmed} | stored
    others = {index: jobs[index] for index in reasons if index not in endings}
    offsets = {Offset(job.offset) for job in others.values() if not job.is_verified}
    messages = await sources.readers.messages.find(sources.group.id, sources.log, offsets)
    for index, job in others.items():
        message = messages.get(Offset(job.offset))
        if message is not None and token_of(message.headers) != job.token:
            endings[index] = Ending("deleted")
        else:
            endings[index] = _without_record(sources, job, reasons[index], job.is_verified or message is not None)
    endings |= await _errors_in_traces(sources, {at: job for at, job in others.items() if endings[at].state == "dead"})
    unknown = {index: job.token for index, job in others.items() if endings[index] is _FORGOTTEN}
    endings |= await sources.stored_endings(
        {at: token for at, token in unknown.items() if not _supersedes_stored(jobs[at], reasons[at])}
    )
    may_have_copies = [index for index in unknown if reasons[index] in _READ]
    continued = set(may_have_copies).difference(await sources.search(may_have_copies))
    return {index: ending for index, ending in endings.items() if index not in continued}


def _supersedes_stored(job: SettledJob, reason: Reason) -> bool:
    """Return whether an ending in the results topic is an earlier one, which this reason has left there."""
    return reason is Reason.RESULT or (bool(job.messages) and reason in (Reason.FILTERED, Reason.NO_RESULT))


def _time_of(endings: EndingRanges, offset: int) -> tuple[int, int]:
    """Return a key that orders a job's endings. A message that was never reopened has ended before the next copy."""
    mark = endings.at(offset)
    return (mark.log_end, mark.number) if mark.number else (offset + 1, 0)


async def _stored(sources: Sources, jobs: Mapping[int, SettledJob], reasons: Mapping[int, Reason]) -> dict[int, Ending]:
    """Return the endings that the results topic knows better than the ranges."""
    wanted = [at for at, reason in reasons.items() if reason in _READ or _may_hide_ending(sources, jobs[at], reason)]
    stored = await sources.stored_endings({index: jobs[index].token for index in wanted})
    return {at: one for at, one in stored.items() if one.state == "dead" or reasons[at] != Reason.DEAD_WITHOUT_ERROR}


def _may_hide_ending(sources: Sources, job: SettledJob, reason: Reason) -> bool:
    """Return whether the reason may have been recorded for a job whose earlier ending still counts.

    A job may have been reopened before level 9, or in another cluster. And a reset also reopens the offsets of messages
    that cleanup has removed, which a purge then settles.
    """
    log, machine = sources.log, sources.group.machine
    if job.messages:
        return False
    if reason is Reason.PURGED:
        return job.offset < min(log.cleaned.to, machine.settled.endings_of(log).reopened_to)
    return reason in _SWEPT and job.offset < machine.results_implied_from(log)


async def _confirmed(sources: Sources, jobs: Mapping[int, SettledJob]) -> list[int]:
    """Return the jobs that have an ending in the results topic, or that need none because only states are wanted."""
    if not sources.values and all(job.is_verified for job in jobs.values()):
        return list(jobs)
    keys = [ending_key(job.token) for job in jobs.values()]
    records = await sources.readers.results.present(sources.group.id, sources.results, keys) if keys else []
    return [index for index, record in zip(jobs, records, strict=True) if record is not None]


def _without_record(sources: Sources, job: SettledJob, reason: Reason, is_identified: bool) -> Ending:
    """Return the ending of a job that has nothing in the results topic, where it may have expired."""
    log = sources.log
    is_copied = log.mirror is not None or job.offset < log.promoted_at  # its record may not have arrived
    if reason == Reason.RESULT and (sources.values or is_copied):
        return _FORGOTTEN
    if reason == Reason.DEAD and not (is_identified or is_copied or sources.results.start):
        return Ending("deleted")  # the error at this offset has another token
    if not is_identified and (reason in (Reason.CANCELLED, Reason.PURGED, Reason.DEAD) or sources.may_be_reused(job)):
        return _FORGOTTEN
    has_expired = (reason in _STORED or reason == Reason.DEAD) and sources.results.start and not job.was_open
    return _FORGOTTEN if has_expired and (sources.values or reason == Reason.DEAD) else _ENDINGS[reason]


async def _errors_in_traces(sources: Sources, dead: Mapping[int, SettledJob]) -> dict[int, Ending]:
    """Return dead jobs with their errors. Workers of earlier releases may store one only with the dead letter."""
    if not dead:
        return {}
    log = sources.log
    places = {index: (job.offset, job.token) for index, job in dead.items()}
    traced = await sources.readers.history.endings(sources.group, log, log.settings.results_group, places.values())
    return {
        index: Ending("dead", traced[place].text) for index, place in places.items() if traced[place].state == "dead"
    }
