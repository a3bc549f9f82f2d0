"""Stand-in timers, which repeat a message that a copy may have skipped (ADR 61).

A named timer or a schedule has one version in a copy. If the message of the old version may be lost, the copy needs
both: the old one to repeat that message, and the new one because it may be another job's follow-up. So the old version
becomes an unnamed timer. The source lacks that timer, so it is removed when the whole job state is next compared.
"""

from contextlib import suppress
from hashlib import blake2b

from corgi.base.errors import CorgiError
from corgi.base.jobs.cron import next_time_ms
from corgi.base.jobs.origin_headers import scheduled_batch
from corgi.base.mirroring import job_state
from corgi.base.mirroring.job_state import CopiedSchedule, CopiedTimer, Item

ID_BYTES = 16
RUNS_MAX = 1_000  # of one schedule in one gap
CLOCK_ERROR_MS = 3_600_000  # by which the mirror's clock may be slow


def stand_ins(partition: str, old: Item, new: Item | None, now_ms: int) -> list[CopiedTimer]:
    """Return timers for the messages that ``old`` may have published before the source replaced or ended it."""
    if isinstance(old, CopiedTimer) and old.named:
        return [_unnamed(partition, old)]
    if not isinstance(old, CopiedSchedule):
        return []
    if isinstance(new, CopiedSchedule) and new.last_ms >= old.next_ms:
        last_ms = new.last_ms
    elif old.next_ms <= now_ms + CLOCK_ERROR_MS:  # a deletion has erased the record of its runs
        last_ms = now_ms
    else:
        return []
    return [
        _unnamed(partition, CopiedTimer(b"run", False, time_ms, scheduled_batch(old.name, old.batch, time_ms)))
        for time_ms in _missed_runs(old, last_ms)
    ]


def _missed_runs(schedule: CopiedSchedule, last_ms: int) -> list[int]:
    """Return the times up to ``last_ms`` that the schedule would publish after an outage, or at least its next one."""
    is_suspended = bool(schedule.owner) and not schedule.owner_version
    if is_suspended or schedule.missed == "skip" or schedule.next_ms < 0:
        return []
    times = [schedule.next_ms]
    with suppress(CorgiError):  # this machine lacks the time zone
        while schedule.missed == "all" and len(times) < RUNS_MAX:
            time_ms = next_time_ms(schedule.cron, schedule.zone, times[-1])
            if not 0 <= time_ms <= last_ms:
                break
            times.append(time_ms)
    return times


def _unnamed(partition: str, timer: CopiedTimer) -> CopiedTimer:
    """Derive the ID, so that a repeated write adds no second stand-in. It must be unique in the Paxos group."""
    id_ = blake2b(job_state.encode((partition, timer)), digest_size=ID_BYTES).digest()
    return CopiedTimer(id_, False, timer.due_ms, timer.batch)
