"""WriteMirror and DescribeMirror: the broker's side of ``corgi mirror`` (ADR 41).

A request concerns one Paxos group. The checksums of its batches are verified here, and everything that depends on a
partition's state is decided when the command is applied (``state.mirroring.mirrored``). The topic's rules for keys,
sizes and delays do not apply: the source has accepted the messages.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import override

import crc32c
import msgspec

from corgi.base import errors
from corgi.base.auth.access import Kind, Operation
from corgi.base.batches.batch import CRC_FROM
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, TopicId
from corgi.base.limits import COMMAND_BYTES_MAX, HEADER_BYTES_MAX
from corgi.base.mirroring import mirrors
from corgi.base.mirroring.mirrors import BATCHES_MAX, OFFSET_MAX, REPORT_BYTES_MAX, CopiedCursor, Finding, MirrorReport
from corgi.base.ports import ClientSession
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.broker.access.declarations import handles
from corgi.broker.messages import rules
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost, log_in
from corgi.broker.service.permissions import is_restricted, permits
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.waits import submit
from corgi.core.state.group_state import GroupState
from corgi.core.state.mirroring.mirror_state import EarlyJobs, EarlyOffsets, cursor_name
from corgi.core.state.mirroring.mirrored import encode_mirrored, place_batches
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import MirrorState, PartitionLog
from corgi.core.state.queues.settled import Settled
from corgi.wire.mirror_messages import (
    DescribeMirror,
    DescribeMirrorReply,
    HandoverInfo,
    MirrorInfo,
    WriteMirror,
    WriteMirrorReply,
)

PAYLOAD_BYTES_MAX = COMMAND_BYTES_MAX - 2 * HEADER_BYTES_MAX
REPORTS_BYTES = 2 * REPORT_BYTES_MAX  # a reply has no further reports after this many
OWN_PROGRESS = "its jobs have progress of their own here; to follow the source instead, delete the consumer group here"
_CRC_AT = CRC_FROM - 4

InFlight = Callable[[TopicId, int, Mapping[str, Settled]], int]  # the number of jobs that workers have from a partition
PreparedDates = Callable[[GroupId], Mapping[tuple[TopicId, int], list[int]]]  # of the unsettled prepared messages


class Mirrors(Service):
    """Handles the requests of mirrors."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        barriers: Barriers,
        in_flight: InFlight,
        prepared: PreparedDates,
    ) -> None:
        self._prepared = prepared
        self._host = host
        self._in_flight = in_flight
        self._router = router
        self._barriers = barriers

    @handles(WriteMirror, permission=rules.may_write_mirror, messaging=True)
    def write(self, client: ClientSession, message: WriteMirror, payload: memoryview) -> Awaitable[WriteMirrorReply]:
        """Raises CorgiError if the request as a whole is refused."""
        group = self._group_of((TopicId(entry.topic), entry.partition) for entry in message.entries)
        _check_batches(message, payload)
        if payload:
            self._router.to_publish(TopicId(message.entries[0].topic), message.entries[0].partition)
        command = submit(
            self._host,
            group,
            CommandKind.MIRRORED,
            encode_mirrored(message.entries, payload),
            timeout_s=timeout_s(message.timeout_ms),
            frees_space=not payload and self._trims(group, message),
            fence=Unfenced.GUARDED,
        )
        return reply_to_write(command)

    def _trims(self, group: GroupId, message: WriteMirror) -> bool:
        """Return whether the request may move a log start. Reports and offsets alone free no space."""
        for entry in message.entries:
            log = log_in(self._host.groups[group], TopicId(entry.topic), entry.partition)
            if entry.source_start and (log is None or log.start < min(entry.source_start, log.end)):
                return True
        return False

    @handles(DescribeMirror, permission=rules.may_describe_mirror)
    def describe(self, client: ClientSession, message: DescribeMirror) -> Awaitable[DescribeMirrorReply]:
        """Raises CorgiError if the request as a whole is refused."""
        return self._describe(client, message, self._group_of(message.partitions))

    async def _describe(self, client: ClientSession, message: DescribeMirror, group: GroupId) -> DescribeMirrorReply:
        await self._barriers.current(client, group, timeout_s(message.timeout_ms))
        if not self._host.groups[group].is_serving:
            raise CorgiError("not-leader")
        state = self._host.groups[group].machine
        now_ms = self._host.wall_ms()
        names = set(message.groups)
        logs = [log for key in message.partitions if (log := state.partitions.get(key)) is not None]
        infos = [_info(state, log, log.mirror, names, now_ms) for log in logs if log.mirror is not None]
        _add_own_groups(client, state, infos)
        if message.reports:
            _add_reports(client, state, infos)
        handovers = self._handovers(state, logs) if message.handovers else ()
        return DescribeMirrorReply(errors.OK, "", tuple(infos), handovers)

    @override
    def gauges(self) -> dict[str, float]:
        return {"frozen_topics": sum([topic.settings.freeze != "" for topic in self._router.topics.by_id.values()])}

    def _handovers(self, state: GroupState, logs: Iterable[PartitionLog]) -> tuple[HandoverInfo, ...]:
        unfinished = state.transactions.unfinished() | state.queue_transactions.acknowledged_partitions()
        elapsed_ms = self._host.elapsed_ms(state.group)
        prepared = self._prepared(state.group)
        found = []
        for log in logs:
            place = log.topic, log.partition
            sets = state.settled.by_partition.get(place, {})
            if any(one.workers for one in sets.values()) and not self._host.groups[state.group].replica.leading:
                raise CorgiError("not-leader", "only the leader knows which jobs its workers have")
            in_flight = self._in_flight(*place, sets)
            if not in_flight:  # the sets also have the timed leases of earlier leaders
                in_flight = sum(1 for one in sets.values() for _ in one.tries.locks(elapsed_ms))
            dates = prepared.get(place, [])
            found.append(
                HandoverInfo(
                    *place, log.frozen, in_flight, place in unfinished, log.promoted_at, len(dates),
                    min(dates, default=-1),
                )
            )  # fmt: skip
        return tuple(found)

    def _group_of(self, partitions: Iterable[tuple[TopicId, int]]) -> GroupId:
        groups = {self._router.to_write(topic, partition).group for topic, partition in partitions}
        if len(groups) != 1:
            raise CorgiError("invalid-argument", "the partitions of a mirror's request must be in one Paxos group")
        return groups.pop()


async def reply_to_write(command: Awaitable[Outcome]) -> WriteMirrorReply:
    """Return the reply to a mirror's write. A command that was applied has a result for each entry instead."""
    outcome = await command
    error = errors.OK if outcome.appends else outcome.error
    return WriteMirrorReply(error, outcome.detail, outcome.appends)


def _check_batches(message: WriteMirror, payload: memoryview) -> None:
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise CorgiError("record-too-large", f"a mirror writes at most {PAYLOAD_BYTES_MAX} bytes at once")
    at = count = 0
    for entry in message.entries:
        batches = place_batches(payload, at, entry.length, entry.end)
        if batches is None:
            raise CorgiError("corrupt-batch", f"the batches of partition {entry.partition} are invalid or out of order")
        at, count = at + entry.length, count + len(batches)
        if count > BATCHES_MAX:
            raise CorgiError("invalid-argument", f"a mirror writes at most {BATCHES_MAX} batches at once")
        for _, place, size, _, _ in batches:
            stated = int.from_bytes(payload[place + _CRC_AT : place + CRC_FROM], "big")
            if crc32c.crc32c(payload[place + CRC_FROM : place + size]) != stated:
                raise CorgiError("corrupt-batch", "the checksum does not match")


def _info(state: GroupState, log: PartitionLog, mirror: MirrorState, groups: set[str], now_ms: int) -> MirrorInfo:
    cursors, local = [], set()
    for (group, number), stored in state.cursors.of_groups(groups, log.topic, log.partition).items():
        cursor = stored.without_negative_commit()
        offset = min(cursor.offset, OFFSET_MAX)
        cursors.append(CopiedCursor(group, number, offset, cursor.ranges, cursor.metadata, cursor.owner_epoch))
        if mirror.copied.get(cursor_name(group, number), 0) != cursor.version:
            local.add(group)
    silent_ms = max(0, now_ms - mirror.seen_ms) if mirror.seen_ms else -1
    behind_ms = max(0, now_ms - mirror.complete_ms) if mirror.seen_ms else 0
    jobs_behind_ms = max(0, now_ms - mirror.jobs.complete_ms) if mirror.jobs.complete_ms else -1
    seen = mirror.seen
    source_end = max(mirror.source_end, seen.open_end)
    open_ms = max(0, mirror.seen_ms - seen.open_ms) if seen.open_end >= 0 else 0
    report_ms = -1 if seen.report is None else max(0, now_ms - seen.report_ms)
    return MirrorInfo(
        log.topic, log.partition, log.start, log.end, mirror.epoch, source_end, silent_ms, behind_ms,
        mirror.problem, mirror.stopped, mirror.round, tuple(cursors), tuple(sorted(local)), mirror.jobs.round,
        jobs_behind_ms, source_end - mirror.source_end, open_ms, seen.skipped, seen.last_skipped, None, report_ms,
        (), _early_ms(mirror.early_jobs, now_ms), _early_ms(mirror.early_offsets, now_ms), mirror.gap_end,
    )  # fmt: skip


def _early_ms(early: EarlyJobs | EarlyOffsets | None, now_ms: int) -> int:
    return -1 if early is None else max(0, now_ms - early.since_ms)


def _add_own_groups(client: ClientSession, state: GroupState, found: list[MirrorInfo]) -> None:
    for i, info in enumerate(found):
        if own := sorted(state.settled.own_groups(state.partitions[info.topic, info.partition])):
            visible = [name for name in own if permits(client, "DescribeMirror", Operation.DESCRIBE, Kind.GROUP, name)]
            found[i] = msgspec.structs.replace(info, own_groups=tuple(visible))


def _add_reports(client: ClientSession, state: GroupState, found: list[MirrorInfo]) -> None:
    size = 0
    for i, info in enumerate(found):
        log = state.partitions[info.topic, info.partition]
        if log.mirror is not None and (report := log.mirror.seen.report) is not None and size < REPORTS_BYTES:
            size += len(msgspec.msgpack.encode(report))
            report = _with_own_groups(report, info, log.config)
            visible = _visible(client, report) if is_restricted(client) else report
            found[i] = msgspec.structs.replace(info, report=visible)


def _with_own_groups(report: MirrorReport, info: MirrorInfo, config: Mapping[str, str]) -> MirrorReport:
    """Correct the report for the consumer groups whose job state the mirror sends, and this cluster ignores."""

    def corrected(group: Finding) -> Finding:
        is_own = group.name in info.own_groups or mirrors.lists_group(config, mirrors.OWN_GROUPS, group.name)
        return Finding(group.name, "left-alone", OWN_PROGRESS) if is_own else group

    if report.groups is None or not ParsedSettings.of(config).follows_jobs:
        return report
    return msgspec.structs.replace(report, groups=tuple(map(corrected, report.groups)))


def _visible(client: ClientSession, report: MirrorReport) -> MirrorReport:
    """Return the report without the topics and consumer groups that the client may not describe."""

    def allowed(kind: Kind, findings: tuple[Finding, ...]) -> tuple[Finding, ...]:
        return tuple([one for one in findings if permits(client, "DescribeMirror", Operation.DESCRIBE, kind, one.name)])

    overview = report.overview
    if overview is not None:
        topics, groups = allowed(Kind.TOPIC, overview.topics), allowed(Kind.GROUP, overview.groups)
        overview = msgspec.structs.replace(overview, topics=topics, groups=groups)
    own = None if report.groups is None else allowed(Kind.GROUP, report.groups)
    return msgspec.structs.replace(report, groups=own, overview=overview)
