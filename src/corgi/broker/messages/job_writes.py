"""Validation of WriteJobState, a mirror's copy of job state. ``state.mirroring.copied_jobs`` applies it (ADR 45)."""

from collections.abc import Awaitable
from typing import Protocol

import msgspec
from msgspec.structs import replace

from corgi.base import levels
from corgi.base.auth.access import Kind, Operation
from corgi.base.auth.directory import Owner
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.declarations import for_standby
from corgi.base.jobs.origin_headers import TIMER_NAME_BYTES_MAX, is_named, named_timer_id, timer_name, without_key
from corgi.base.jobs.queue_controls import check_controls
from corgi.base.limits import COMMAND_BYTES_MAX, HEADER_BYTES_MAX
from corgi.base.mirroring import job_state
from corgi.base.mirroring.job_state import CopiedSchedule, CopiedTimer, GroupControls, Item, JobEntry
from corgi.base.ports import ClientSession
from corgi.base.records import RecordFields, encode_batch, read_batch
from corgi.broker.access.declarations import handles
from corgi.broker.messages import rules
from corgi.broker.messages.mirrors import reply_to_write
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.permissions import is_restricted, permits
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import check_plain_batch
from corgi.broker.service.waits import submit
from corgi.core.state.delays.timer_keys import is_topic_key, name_holders, new_key
from corgi.core.state.delays.timers import timer_record
from corgi.core.state.mirroring.copied_jobs import encode_copied_jobs
from corgi.wire.job_state_messages import WriteJobState
from corgi.wire.mirror_messages import WriteMirrorReply

PAYLOAD_BYTES_MAX = COMMAND_BYTES_MAX - 2 * HEADER_BYTES_MAX


class Owners(Protocol):
    """The users on whose behalf schedules publish (``broker.users.service.Users``)."""

    def owner_for(self, client: ClientSession, topic: TopicId) -> Owner | None: ...

    def owner_named(self, user: str) -> Owner | None: ...


class JobWrites(Service):
    """Turns each request into one COPIED_JOBS command."""

    def __init__(self, host: ServiceHost, router: PartitionRouter, owners: Owners) -> None:
        self._host = host
        self._router = router
        self._owners = owners

    @handles(WriteJobState, permission=rules.may_write_job_state, messaging=True)
    def write(self, client: ClientSession, message: WriteJobState, payload: memoryview) -> Awaitable[WriteMirrorReply]:
        """Raises CorgiError if the request as a whole is refused."""
        entries = _decoded(message, payload)
        groups = {self._router.to_write(*place).group for place in message.partitions}
        if len(groups) != 1:
            raise CorgiError("invalid-argument", "the partitions of a mirror's request must be in one Paxos group")
        group = groups.pop()
        for name in filter(None, {job_state.group_of(item) for entry in entries for item in entry.items}):
            if not permits(client, "WriteJobState", Operation.READ, Kind.GROUP, name):
                raise CorgiError("permission-denied", f"Read on the consumer group {name!r} is required")
        batches = [self._timer_batch(self._host.groups[group], entry) for entry in entries]
        if any(batches):
            self._router.to_publish(*message.partitions[0])
        level = self._host.groups[group].level
        stored = [self._stored(client, entry, len(batch), level) for entry, batch in zip(entries, batches, strict=True)]
        command = submit(
            self._host,
            group,
            CommandKind.COPIED_JOBS,
            encode_copied_jobs(stored, batches),
            timeout_s=timeout_s(message.timeout_ms),
            fence=Unfenced.GUARDED,
        )
        return reply_to_write(command)

    def _timer_batch(self, group: PaxosGroup, entry: JobEntry) -> bytes:
        """Return the entry's timers as a batch for `__delay`, or no bytes if it has none."""
        topic, now_ms = TopicId(entry.topic), self._host.wall_ms()
        records: dict[bytes, RecordFields] = {}
        for timer in [item for item in entry.items if isinstance(item, CopiedTimer)]:
            self._check_id(timer)
            id_ = new_key(topic, entry.partition, timer.id, group.level) if timer.named else timer.id
            if timer.named and not is_topic_key(id_):
                records.update({key: (key, None, (), now_ms) for key in _earlier_keys(group, id_)})
            records.pop(id_, None)
            if timer.due_ms == job_state.ENDED:
                records[id_] = (id_, None, (), now_ms)
            else:
                check_plain_batch(memoryview(timer.batch))
                records[id_] = timer_record(id_, timer.due_ms, topic, entry.partition, timer.batch, now_ms)
        return encode_batch(list(records.values())) if records else b""

    def _check_id(self, timer: CopiedTimer) -> None:
        name = timer_name(without_key(named_timer_id(0, timer.id))) or b""
        if len(name) > TIMER_NAME_BYTES_MAX if timer.named else is_named(timer.id):
            raise CorgiError("invalid-argument", "a timer has an invalid id")

    def _stored(self, client: ClientSession, entry: JobEntry, length: int, level: levels.Level) -> JobEntry:
        topic = TopicId(entry.topic)
        items = [self._checked(client, topic, item, level) for item in entry.items if not isinstance(item, CopiedTimer)]
        return replace(entry, items=tuple(items), length=length)

    def _checked(self, client: ClientSession, topic: TopicId, item: Item, level: levels.Level) -> Item:
        if isinstance(item, job_state.KeyedDedupRows):
            if level < levels.KEYED_IDS:  # Until level 12: a promotion would lose these IDs.
                raise levels.not_active("a standby that copies the source's deduplication IDs", levels.KEYED_IDS)
            return job_state.DedupRows(item.rows)
        if isinstance(item, GroupControls) and item.controls is not None:
            check_controls(item.controls)
            declared = item.declared and for_standby(item.declared)
            # Until level 12: older nodes would drop the types of the result.
            if declared is not None and level < levels.RESULT_TYPES:
                declared = replace(declared, result_types=())
            return replace(item, declared=declared)
        if not (isinstance(item, CopiedSchedule) and item.batch):
            return item
        if check_plain_batch(memoryview(item.batch)).attributes or len(read_batch(item.batch, checked=True)) != 1:
            raise CorgiError("invalid-argument", "a schedule needs an uncompressed batch of one message")
        if item.owner and not item.owner_version:
            return item  # suspended
        # Only an administrator may let a schedule publish on behalf of another user.
        same_name = None if is_restricted(client) else self._owners.owner_named(item.owner)
        owner = same_name or self._owners.owner_for(client, topic) or Owner("", 0)
        subject = item.subject if same_name else owner.subject
        return replace(item, owner=owner.user, owner_version=owner.version, subject=subject)


def _earlier_keys(group: PaxosGroup, key: bytes) -> list[bytes]:
    """Return the key of the partition's timer with this name, if that is from before feature level 7.

    No such timer starts any more, so a replica that lags can only return one that has ended, which is harmless.
    """
    if not group.is_serving:
        raise CorgiError("not-leader", "another node leads the partition")
    return [holder for holder, _ in name_holders(group.machine.timers.by_id, key) if holder != key]


def _decoded(message: WriteJobState, payload: memoryview) -> list[JobEntry]:
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise CorgiError("record-too-large", f"a mirror writes at most {PAYLOAD_BYTES_MAX} bytes at once")
    try:
        entries = job_state.decode_entries(payload)
    except (msgspec.DecodeError, ValueError) as error:
        raise CorgiError("invalid-argument", f"the job state cannot be decoded: {error}") from None
    if tuple([(entry.topic, entry.partition) for entry in entries]) != message.partitions:
        raise CorgiError("invalid-argument", "the entries of the job state differ from the request's partitions")
    if sum(job_state.weight(item) for entry in entries for item in entry.items) > job_state.WEIGHT_MAX:
        raise CorgiError(
            "invalid-argument", f"a mirror writes at most {job_state.WEIGHT_MAX} rows of job state at once"
        )
    return entries
