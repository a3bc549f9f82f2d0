"""DeleteRecords: moving the log start of partitions on request.

The end offsets are queried first, and an offset past the end is refused. An offset below the current start succeeds
without effect. The reply has the log start after the command was applied.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from corgi.base.auth.access import Operation
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import OFFSET_OUT_OF_RANGE, OK, UNKNOWN_TOPIC, CorgiError
from corgi.base.ids import FIRST_USER_TOPIC, GroupId, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_partitions
from corgi.broker.service.bounds import INT64_MAX, REQUEST_PARTITIONS_MAX, check_count, check_range, timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.waits import Deadline, submit
from corgi.broker.topics import rules
from corgi.broker.topics.offsets import END, START, Answer, OffsetQueries, Wanted
from corgi.core.state.commands import PARTITIONS_PER_COMMAND, encode_log_start
from corgi.core.state.outcomes import Outcome
from corgi.wire.messages import DeleteRecords, DeleteRecordsReply

NO_OFFSET = Offset(-1)


@dataclass(slots=True)
class _Deletion:
    """The part of a request for one partition. ``is_needed`` is false if the log starts at ``start`` or later."""

    topic: TopicId
    partition: int
    start: Offset
    error: int = OK
    is_needed: bool = False


class Deletions(Service):
    """Handles DeleteRecords."""

    __slots__ = ("_host", "_offsets", "_router")

    def __init__(self, host: ServiceHost, router: PartitionRouter, offsets: OffsetQueries) -> None:
        self._host = host
        self._router = router
        self._offsets = offsets

    @handles(DeleteRecords, permission=on_partitions(Operation.DELETE), audit=rules.audit_delete_records)
    async def received(self, client: ClientSession, message: DeleteRecords) -> DeleteRecordsReply:
        """Raises CorgiError "invalid-argument" or "overloaded"."""
        deadline = Deadline(self._host, timeout_s(message.timeout_ms))
        check_count("partitions", len(message.partitions), REQUEST_PARTITIONS_MAX)
        wanted: list[Wanted] = []
        for topic, partition, offset in message.partitions:
            check_range("offset", offset, END, INT64_MAX)
            if topic >= FIRST_USER_TOPIC:
                wanted += [(topic, partition, END), (topic, partition, START)]
        bounds = await self._offsets.find(client, wanted, deadline.remaining_s)
        deletions = [_planned(*requested, bounds) for requested in message.partitions]
        await self._move_starts([deletion for deletion in deletions if deletion.is_needed], deadline)
        wanted = [(deletion.topic, deletion.partition, START) for deletion in deletions if not deletion.error]
        starts = await self._offsets.find(None, wanted, deadline.remaining_s)
        return DeleteRecordsReply(tuple([_result(deletion, starts) for deletion in deletions]))

    async def _move_starts(self, deletions: list[_Deletion], deadline: Deadline) -> None:
        """Write the new log starts, and record the errors."""
        by_group: dict[GroupId, list[_Deletion]] = {}
        for deletion in deletions:
            try:
                group = self._router.to_write(deletion.topic, deletion.partition).group
            except CorgiError as gone:
                deletion.error = gone.kind.number
            else:
                by_group.setdefault(group, []).append(deletion)
        commands = []
        for group, of_group in by_group.items():
            for first in range(0, len(of_group), PARTITIONS_PER_COMMAND):
                batch = of_group[first : first + PARTITIONS_PER_COMMAND]
                commands.append((batch, self._submit(group, batch, deadline)))
        for batch, command in commands:
            outcome = await command
            for deletion in batch:
                deletion.error = outcome.error

    def _submit(self, group: GroupId, deletions: list[_Deletion], deadline: Deadline) -> Future[Outcome]:
        body = encode_log_start([(deletion.topic, deletion.partition, deletion.start) for deletion in deletions])
        return submit(
            self._host,
            group,
            CommandKind.LOG_START,
            body,
            timeout_s=deadline.remaining_s,
            frees_space=True,
            fence=Unfenced.REQUEST,
        )


def _planned(topic: TopicId, partition: int, offset: int, bounds: Mapping[Wanted, Answer]) -> _Deletion:
    end = bounds.get((topic, partition, END), Answer(UNKNOWN_TOPIC))
    if end.error:
        return _Deletion(topic, partition, NO_OFFSET, end.error)
    if offset > end.offset:
        return _Deletion(topic, partition, NO_OFFSET, OFFSET_OUT_OF_RANGE)
    start = end.offset if offset == END else Offset(offset)
    return _Deletion(topic, partition, start, is_needed=start > bounds[topic, partition, START].offset)


def _result(deletion: _Deletion, starts: Mapping[Wanted, Answer]) -> tuple[int, Offset]:
    if deletion.error:
        return deletion.error, NO_OFFSET
    start = starts[deletion.topic, deletion.partition, START]
    if start.error:
        return start.error, NO_OFFSET
    return OK, max(start.offset, deletion.start)  # a replica may lag
