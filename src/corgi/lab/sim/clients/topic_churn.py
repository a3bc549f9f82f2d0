"""Clients that race to create, use and delete the same topics, whose existence must be linearizable.

A topic's existence is a register. Creating swaps None for "there", deleting swaps back, and altering requires "there".
Each request is one operation and is never retried; without a response its outcome is unknown. Records belong to the
topic id, so a recreated topic must not contain the records of its predecessor.
"""

from typing import override

from corgi.base import errors
from corgi.base.ids import Offset, TopicId
from corgi.base.records import encode_batch
from corgi.lab.history.model import FAILED, NEVER, OK, OPEN, REFUSED, UNKNOWN, Call, Partition, Read, Send
from corgi.lab.sim.clients.client import PacedClient, failure, values_of
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.world import WALL_AT_ZERO_MS
from corgi.wire.messages import (
    AlterTopic,
    CreateTopic,
    DeleteTopic,
    Fetch,
    FetchReply,
    Produce,
    ProduceReply,
    TopicReply,
    WireMessage,
)

THERE = "there"
NAMES = ("contested-0", "contested-1")
ACKS_QUORUM = 2
TIMEOUT_MS = 1_000
FETCH_BYTES = 64 * 1024


class TopicUser(PacedClient):
    """One of the racing clients. It sends one request at a time to its current node."""

    def __init__(self, context: RunContext, name: str, interval: float) -> None:
        super().__init__(context, name, interval)
        self._busy = False
        self._made = 0
        self._ids: dict[str, TopicId] = {}
        self._positions: dict[Partition, int] = {}

    @override
    def idle(self) -> bool:
        return not self._busy

    @override
    def act(self) -> None:
        if self._busy or self.session is None:
            return
        name = self.chance.choice(NAMES)
        operation = self.chance.choice((self._create, self._delete, self._alter, self._write, self._write, self._read))
        operation(name)
        if self.chance.random() < 0.1:
            self.change_node()

    # ---- the register

    def _create(self, name: str) -> None:
        self._swap(name, CreateTopic(name, 1, {}, "", -1, TIMEOUT_MS), None, THERE, errors.TOPIC_EXISTS)

    def _delete(self, name: str) -> None:
        self._swap(name, DeleteTopic(name, TIMEOUT_MS), THERE, None, errors.UNKNOWN_TOPIC)

    def _alter(self, name: str) -> None:
        """Alter the topic, which succeeds only if it exists and does not change the register."""
        self._swap(name, AlterTopic(name, 0, {}, TIMEOUT_MS), THERE, THERE, errors.UNKNOWN_TOPIC)

    def _swap(self, name: str, message: WireMessage, old: str | None, new: str | None, refused: int) -> None:
        invoked = self.world.now
        self._busy = True
        calls = self.context.history.calls
        place = len(calls)
        calls.append(Call(self.name, f"topic {name}", "swap", old, new, OPEN, invoked, NEVER))

        def answered(reply: WireMessage | None, _: bytes) -> None:
            self._busy = False
            error = reply.error if isinstance(reply, TopicReply) else failure(reply)
            status = UNKNOWN
            if error == errors.OK:
                status = OK
            elif error == refused:
                status = REFUSED
            calls[place] = calls[place]._replace(status=status, ended=self.world.now)
            if isinstance(reply, TopicReply) and reply.topic is not None and not error:
                self._ids[name] = reply.topic.topic

        self.ask(message, b"", answered)

    # ---- records

    def _partition(self, name: str) -> Partition:
        return Partition(f"{name}#{self._ids[name]}", 0)

    def _write(self, name: str) -> None:
        if name not in self._ids:
            return
        self._made += 1
        value = f"{self.name}.{self._made}".encode()
        batch = encode_batch([(None, value, (), WALL_AT_ZERO_MS + int(self.world.now * 1000))])
        send = Send(self.name, self._partition(name), self._made, (value,), self.world.now, ordered=False)
        self.context.history.sends.append(send)
        self._busy = True

        def answered(reply: WireMessage | None, _: bytes) -> None:
            self._busy = False
            send.status, send.ended = UNKNOWN, self.world.now
            if isinstance(reply, ProduceReply):
                error, offset, __ = reply.results[0]
                if error == errors.OK:
                    send.status, send.offset = OK, offset
                elif error in (errors.UNKNOWN_TOPIC, errors.UNKNOWN_PARTITION):
                    send.status = FAILED

        self.ask(Produce(ACKS_QUORUM, TIMEOUT_MS, ((self._ids[name], 0, len(batch)),)), batch, answered)

    def _read(self, name: str) -> None:
        if name not in self._ids:
            return
        partition = self._partition(name)
        position = self._positions.get(partition, 0)
        self._busy = True

        def answered(reply: WireMessage | None, payload: bytes) -> None:
            self._busy = False
            if not isinstance(reply, FetchReply) or reply.partitions[0][0]:
                return
            self.context.history.other_operations += 1
            records, _ = values_of(payload, reply.partitions[0][3], 0, position)
            if records:
                read = Read(self.name, partition, position, tuple(records), self.world.now)
                self.context.history.reads.append(read)
                self._positions[partition] = records[-1][0] + 1

        self.ask(Fetch(0, 0, FETCH_BYTES, ((self._ids[name], 0, Offset(position), FETCH_BYTES),)), b"", answered)
