"""One partition on an in-memory node, with helpers to write history and to read traces."""

from typing import Any

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS, Offset, TopicId
from corgi.base.jobs.trace_records import CommitDetail
from corgi.base.records import encode_batch
from corgi.core.state.commands import Owner, encode_feature_level, encode_log_start, encode_owner, guard_producer_at
from corgi.core.state.consumers.cursors import CheckpointRecord, CursorKey, encode_checkpoint
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement
from corgi.core.state.queues.trace_notes import with_detail
from corgi.wire.trace_messages import TraceInfo, TraceMessages
from one_node import OneNode


class TracedPartition:
    def __init__(self, messages: int = 10, level: levels.Level = levels.NEWEST, *, queues: bool = False) -> None:
        self.node = OneNode()
        for group in self.node.groups:
            self.node.apply(group, [self.node.command(CommandKind.FEATURE_LEVEL, encode_feature_level(level))])
        self.topic = self.node.create("orders", config={"queues": "true"} if queues else {})
        self.group = self.node.groups[self.node.group_of(self.topic, 0)]
        self.history = self.group.machine.partitions[CHECKPOINTS, int(self.group.id)]
        if messages:
            self.publish(*[b"key-%d" % number for number in range(messages)])

    def apply(self, kind: CommandKind, body: bytes) -> None:
        [outcome] = self.node.apply(self.group, [self.node.command(kind, body)])
        assert not outcome.error, outcome
        self.node.requests.applied(self.group)
        self.node.requests.agenda.patrol_at = self.node.time
        self.node.requests.advance(self.node.time)

    def publish(self, *keys: bytes) -> None:
        batch = encode_batch([(key, b"value", (), self.node.wall_ms()) for key in keys])
        self.apply(CommandKind.DATA, encode_data([(self.topic, 0, batch)]))

    def settle(self, settlement: Settlement | None = None, **fields: Any) -> None:
        """Write a settlement of the consumer group "g"."""
        self._write(encode_settlement(SettledKey("g", self.topic, 0), settlement or Settlement(**fields), self.now))

    def own(self, slice_: int = 0, member: str = "m", epoch: int = 1) -> None:
        self.apply(CommandKind.OWNER, encode_owner(Owner("g", self.topic, 0, slice_, epoch, member)))

    def commit(
        self,
        offset: int,
        detail: CommitDetail | None = None,
        *,
        slice_: int = 0,
        results: tuple[tuple[TopicId, int, bytes], ...] = (),
        **fields: Any,
    ) -> None:
        """Write a checkpoint of the consumer group "g", as the current owner."""
        key = CursorKey("g", self.topic, 0, slice_)
        cursor = self.group.machine.cursors.get(key)
        record = CheckpointRecord(cursor.owner_epoch, cursor.member, offset, **fields)
        self._write(
            encode_checkpoint(key, record if detail is None else with_detail(record, detail), self.now), results
        )

    def _write(self, batch: bytes, results: tuple[tuple[TopicId, int, bytes], ...] = ()) -> None:
        guards = [guard_producer_at(0, 0)] if results else []
        self.apply(CommandKind.DATA, encode_data([*results, (CHECKPOINTS, int(self.group.id), batch)], guards))

    def delete_history(self, keep: int = 0) -> None:
        start = Offset(self.history.end - keep)
        self.apply(CommandKind.LOG_START, encode_log_start([(CHECKPOINTS, int(self.group.id), start)]))

    def delete_messages(self, before: int) -> None:
        self.apply(CommandKind.LOG_START, encode_log_start([(self.topic, 0, Offset(before))]))

    def restart(self) -> None:
        """Drop the index and evict all values from memory, as a restart would."""
        self.node.services.traces.indexes.drop(self.group.id)
        self.node.chill()

    @property
    def now(self) -> int:
        return self.node.wall_ms()

    def call(self, request: Any) -> Any:
        """Send a request, and complete its disk reads."""
        client = self.node.client()
        correlation = client.ask(request)
        self.disk_reads = 0
        for _ in range(10_000):
            self.node.turn()
            if correlation in client.replies:
                break
            while self.node.reads:
                key, done = self.node.reads.pop()
                self.disk_reads += 1
                done(self.node.slots[key])
        return client.answer(correlation)

    def trace(self, offset: int, topic: TopicId | None = None) -> TraceInfo:
        reply = self.call(TraceMessages(topic or self.topic, 0, (Offset(offset),)))
        assert not reply.error, reply
        return reply.traces[0]

    def kinds(self, offset: int) -> list[str]:
        """Return the kinds of the events after publishing."""
        return [event.kind for event in self.trace(offset).events if event.kind != "published"]
