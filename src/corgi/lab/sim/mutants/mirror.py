"""Mutants of mirrored topics."""

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from corgi.base.mirroring.job_state import CopiedSchedule, GroupControls, Item
from corgi.base.mirroring.mirrors import MirrorEntry
from corgi.core.state.group_state import GroupState
from corgi.core.state.mirroring import copied_jobs, early_progress, job_changes, mirrored
from corgi.core.state.partitions.index import MirrorState, PartitionLog
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options
from corgi.mirror.cuts import Cut, CutMessages
from corgi.mirror.job_partition import JobPartition
from corgi.mirror.jobs import JobCopier
from corgi.mirror.promotion import _Promoter
from corgi.mirror.runner import Mirror


def append_at_any_end() -> tuple[object, str, Callable[..., Any]]:
    is_current = mirrored._is_current

    def unconditional(entry: MirrorEntry, log: PartitionLog, mirror: MirrorState) -> bool:
        return is_current(msgspec.structs.replace(entry, end=log.end), log, mirror)

    return mirrored, "_is_current", unconditional


def skip_the_wait_for_messages() -> tuple[object, str, Callable[..., Any]]:
    async def at_once(*_: object) -> Cut:
        return Cut()

    return CutMessages, "wait", at_once


def keep_early_progress() -> tuple[object, str, Callable[..., Any]]:
    return early_progress, "rewind", lambda *_: None


def doubt_nothing() -> tuple[object, str, Callable[..., Any]]:
    return JobPartition, "find_doubtful", lambda _: None


def keep_surplus_job_state() -> tuple[object, str, Callable[..., Any]]:
    async def nothing(*_: object) -> None:
        return

    return JobCopier, "_read_target", nothing


def skip_the_freeze() -> tuple[object, str, Callable[..., Any]]:
    async def pretend(promoter: _Promoter, *_: object, **__: object) -> set[str]:
        return {info.name for info in promoter._topics}

    return _Promoter, "_freeze", pretend


def leave_the_source_open() -> tuple[object, str, Callable[..., Any]]:
    async def nothing(*_: object) -> None:
        return

    return Mirror, "_freeze_source", nothing


def copy_no_waits() -> tuple[object, str, Callable[..., Any]]:
    retries = job_changes._retries
    return job_changes, "_retries", lambda group, cleared, entries, _ms: retries(group, cleared, entries, 2**50)


def _ignoring(kind: type) -> tuple[object, str, Callable[..., Any]]:
    copy_item = copied_jobs._copy_item

    def copy_others(state: GroupState, log: PartitionLog, item: Item) -> None:
        if not isinstance(item, kind):
            copy_item(state, log, item)

    return copied_jobs, "_copy_item", copy_others


def _of_standby(rule: str, change: Callable[[], tuple[object, str, Callable[..., Any]]], *checks: str) -> Mutant:
    return Mutant(rule, (change,), checks, rate=0.2, options=Options(focus="standby"))


MIRROR_MUTANTS = {
    "handover-without-freeze": _of_standby(
        "a planned promotion freezes the primary first", skip_the_freeze, "handover-open", "standby-differs"
    ),
    "handover-leaves-primary-open": _of_standby(
        "a mirror freezes the former primary after a forced promotion", leave_the_source_open, "handover-open"
    ),
    "standby-drops-waits": _of_standby("a standby keeps backoffs and leases", copy_no_waits, "standby-differs"),
    "standby-drops-pauses": _of_standby(
        "a standby keeps pauses and limits", partial(_ignoring, GroupControls), "standby-differs"
    ),
    "standby-drops-schedules": _of_standby(
        "a standby keeps schedules", partial(_ignoring, CopiedSchedule), "standby-differs"
    ),
    "standby-settles-early": Mutant(
        "a standby gets a settlement only after the messages that its handler published",
        (skip_the_wait_for_messages,),
        ("standby-lost", "standby-differs"),
        rate=0.1,
        options=Options(focus="standby"),
    ),
    "standby-keeps-early-progress": Mutant(
        "a forced promotion takes back the settlements whose results are missing",
        (keep_early_progress,),
        ("standby-lost",),
        rate=0.1,
        options=Options(focus="standby"),
    ),
    "standby-trusts-gaps": Mutant(
        "a standby keeps the timers whose jobs it may have skipped",
        (doubt_nothing,),
        ("standby-lost",),
        rate=0.06,
        options=Options(focus="standby"),
    ),
    "standby-keeps-fired-timers": Mutant(
        "a mirror that takes over removes the timers that only the standby has",
        (keep_surplus_job_state,),
        ("standby-differs",),
        rate=0.1,
        options=Options(focus="standby"),
    ),
    "mirror-appends-at-any-end": Mutant(
        "a mirror's batches are stored only if the partition ends where the mirror expects",
        (append_at_any_end,),
        ("mirror-differs",),
        rate=0.15,
        options=Options(focus="mirror"),
    ),
}
