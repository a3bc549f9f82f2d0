"""DeleteRecords: moving the log start of partitions on request.

The end offsets are queried first, and an offset past the end is refused. An offset below the current start succeeds
without effect. The reply has the log start after the command was applied.
"""

from __future__ import annotations

from collections.abc import Mapping

from corgi.auth.access import Operation
from corgi.base.command import CommandKind
from corgi.base.errors import OFFSET_OUT_OF_RANGE, OK, UNKNOWN_TOPIC, CorgiError
from corgi.base.ids import FIRST_USER_TOPIC, GroupId, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import (
    on_partitions,
)
from corgi.broker.service.bounds import INT64_MAX, REQUEST_PARTITIONS_MAX, check_count, check_range, timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.topics import rules
from corgi.broker.topics.offsets import END, START, Answer, OffsetQueries, Wanted
from corgi.state.commands import PARTITIONS_PER_COMMAND, encode_log_start
from corgi.state.outcomes import Outcome
from corgi.wire.messages import DeleteRecords, DeleteRecordsReply

NO_OFFSET = Offset(-1)


class Deletions(Service):
    """Handles DeleteRecords."""

    __slots__ = ("_host", "_offsets", "_router")

    def __init__(self, host: ServiceHost, router: PartitionRouter, offsets: OffsetQueries) -> None:
        self._host = host
        self._router = router
        self._offsets = offsets

    @handles(DeleteRecords, permission=on_partitions(Operation.DELETE), audit=rules.audit_delete_records)
    def received(self, client: ClientSession, correlation: int, message: DeleteRecords) -> None:
        """Start a deletion. Raises CorgiError "invalid-argument" or "overloaded"."""
        wait_s = timeout_s(message.timeout_ms)
        check_count("partitions", len(message.partitions), REQUEST_PARTITIONS_MAX)
        wanted: list[Wanted] = []
        for topic, partition, offset in message.partitions:
            check_range("offset", offset, END, INT64_MAX)
            if topic >= FIRST_USER_TOPIC:
                wanted += [(topic, partition, END), (topic, partition, START)]
        deletion = _Deletion(self._host, self._router, self._offsets, client, correlation, message, wait_s)
        self._offsets.find(client, wanted, wait_s, deletion.begin)


class _Deletion:
    """One request."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        offsets: OffsetQueries,
        client: ClientSession,
        correlation: int,
        message: DeleteRecords,
        wait_s: float,
    ) -> None:
        self._host = host
        self._router = router
        self._offsets = offsets
        self._client = client
        self._correlation = correlation
        self._wanted = message.partitions
        self._until = host.clock.now() + wait_s
        self._errors = [OK] * len(message.partitions)
        self._least = [NO_OFFSET] * len(message.partitions)  # lower bounds for the reply, because a replica may lag
        self._waiting = 1

    def _left_s(self) -> float:
        return max(self._until - self._host.clock.now(), 0.001)

    def begin(self, found: Mapping[Wanted, Answer]) -> None:
        """Propose the new log starts, given the partitions' current start and end offsets."""
        starts: dict[GroupId, list[tuple[int, tuple[TopicId, int, Offset]]]] = {}
        for i, (topic, partition, offset) in enumerate(self._wanted):
            error, end, _ = found.get((topic, partition, END), (UNKNOWN_TOPIC, NO_OFFSET, 0))
            self._errors[i] = error or (OFFSET_OUT_OF_RANGE if offset > end else OK)
            start = self._least[i] = end if offset == END else Offset(offset)
            if self._errors[i] or start <= found[topic, partition, START][1]:
                continue
            try:
                group = self._router.to_write(topic, partition).group
            except CorgiError as gone:
                self._errors[i] = gone.kind.number
            else:
                starts.setdefault(group, []).append((i, (topic, partition, start)))
        for group, wanted in starts.items():
            for at in range(0, len(wanted), PARTITIONS_PER_COMMAND):
                part = wanted[at : at + PARTITIONS_PER_COMMAND]
                self._submit(group, [i for i, _ in part], [start for _, start in part])
        self._ended()

    def _submit(self, group: GroupId, indexes: list[int], starts: list[tuple[TopicId, int, Offset]]) -> None:
        def applied(outcome: Outcome) -> None:
            for i in indexes:
                self._errors[i] = outcome.error
            self._ended()

        self._waiting += 1
        body = encode_log_start(starts)
        self._host.submit(
            group,
            CommandKind.LOG_START,
            body,
            applied,
            timeout_s=self._left_s(),
            frees_space=True,
            fence=Unfenced.REQUEST,
        )

    def _ended(self) -> None:
        self._waiting -= 1
        if self._waiting or self._client.closed:
            return
        places = zip(self._errors, self._wanted, strict=True)
        done = [(topic, partition, START) for error, (topic, partition, _) in places if not error]
        self._offsets.find(None, done, self._left_s(), self._answer)

    def _answer(self, found: Mapping[Wanted, Answer]) -> None:
        if self._client.closed:
            return
        results = []
        for failed, least, (topic, partition, _) in zip(self._errors, self._least, self._wanted, strict=True):
            error, start = (failed, NO_OFFSET) if failed else found[topic, partition, START][:2]
            results.append((error, NO_OFFSET if error else max(start, least)))
        self._client.reply(self._correlation, DeleteRecordsReply(tuple(results)))
