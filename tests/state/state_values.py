"""Batches, commands and values for the tests of the state machine."""

from collections.abc import Sequence

import msgspec

from corgi.base.batches.batch import HEADER
from corgi.base.cluster.command import CommandKind, encode_command, encode_data
from corgi.base.ids import Ballot, GroupId, NodeId, Origin, Slot, TopicId, make_origin
from corgi.core.state.commands import GuardKind, LogTime, encode_partition_open
from corgi.core.state.machine import Machine, Outcome
from timed_values import value_at

TOPIC = TopicId(16)
GROUPS = 8


def batch(
    records: int = 1,
    producer: int = -1,
    epoch: int = -1,
    sequence: int = -1,
    *,
    time_ms: int = 0,
    attributes: int = 0,
    payload: bytes = b"",
) -> bytes:
    """Return a batch with a valid header. The state machine does not parse the records."""
    fields = (0, 49 + len(payload), -1, 2, 0, attributes, records - 1, 0, time_ms, producer, epoch, sequence, records)
    return HEADER.pack(*fields) + payload


def data(*batches: tuple[int, bytes], guards: Sequence[tuple[int, bytes]] = (), topic: TopicId = TOPIC) -> bytes:
    """Return the body of a DATA command for the given (partition, batch) pairs."""
    return encode_data([(topic, partition, body) for partition, body in batches], guards)


class Driver:
    """A state machine (group 3 by default) with open partitions, and an origin that numbers its commands."""

    def __init__(self, *partitions: int, group: int = 3, node: int = 1, boot: int = 1) -> None:
        self.machine = Machine(GroupId(group), GROUPS)
        self.origin = make_origin(NodeId(node), boot)
        self.counter = 0
        self.settled = 0
        if partitions:
            self.run(CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, partitions, 1, {}))

    def command(self, kind: int, body: bytes, counter: int | None = None, origin: Origin | None = None) -> bytes:
        if counter is None:
            self.counter += 1
            counter = self.counter
        return encode_command(kind, origin or self.origin, counter, min(self.settled, counter), body)

    def apply(self, *commands: bytes, timestamp_ms: int = 0) -> list[Outcome]:
        return self.machine.apply(Slot(self.machine.applied + 1), value_at(self.machine, timestamp_ms, commands))

    def run(self, kind: int, body: bytes) -> Outcome:
        (outcome,) = self.apply(self.command(kind, body))
        return outcome

    def append(self, partition: int, body: bytes) -> tuple[int, int]:
        """Append one batch in its own command, and return (error, base offset)."""
        outcome = self.run(CommandKind.DATA, data((partition, body)))
        (result,) = outcome.appends
        assert outcome.error == result.error
        return result.error, result.base_offset


def guard_leader_at(ballot: Ballot) -> tuple[int, bytes]:
    """Return a guard that logs of feature level 3 have. It fails with "not-leader"."""
    return GuardKind.LEADER_AT, msgspec.msgpack.encode((ballot,))


def encode_log_time(ahead_ms: int, back_ms: int) -> bytes:
    """Return the command with which logs below feature level 5 set log time back."""
    return msgspec.msgpack.encode(LogTime(ahead_ms, back_ms))
