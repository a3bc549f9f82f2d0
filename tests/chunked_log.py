"""A partition of a real state machine whose batches a test merges into chunks, beside a plain list of its batches."""

from typing import NamedTuple

from state_values import TOPIC, Driver, batch

from chunk_commands import chunk_command
from corgi.base.batches.batch import PREFIX_BYTES, patched_prefix
from corgi.base.cluster.command import CommandKind
from corgi.core.state.commands import encode_epoch, encode_feature_level, encode_log_start


class Stored(NamedTuple):
    offset: int
    end: int
    time_ms: int
    slot: int
    served: bytes


class ChunkedLog(Driver):
    def __init__(self, level=5):
        self.values = {}
        self.batches = []
        super().__init__(0)
        self.run(CommandKind.FEATURE_LEVEL, encode_feature_level(level))

    @property
    def log(self):
        return self.machine.partitions[TOPIC, 0]

    def apply(self, *commands, timestamp_ms=0):
        apply = self.machine.apply

        def recording(slot, value):
            self.values[slot] = value
            return apply(slot, value)

        self.machine.apply = recording
        try:
            return super().apply(*commands, timestamp_ms=timestamp_ms)
        finally:
            del self.machine.apply

    def publish(self, records=1, time_ms=0, size=10):
        body = batch(records, time_ms=time_ms, payload=bytes([len(self.batches) % 251]) * size)
        error, offset = self.append(0, body)
        assert not error
        newest_ms = max([time_ms, *[one.time_ms for one in self.batches[-1:]]])
        served = patched_prefix(offset, len(body), self.machine.epoch) + body[PREFIX_BYTES:]
        self.batches.append(Stored(offset, offset + records, newest_ms, self.machine.applied, served))

    def change_leader(self):
        self.run(CommandKind.EPOCH, encode_epoch(1, self.machine.leader_ballot + 256))

    def trim(self, offset):
        assert not self.run(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, offset)])).error

    def chunk_command(self, i, stop):
        return chunk_command(self.log, i, stop, self.values.get)

    def merge(self, i, stop):
        outcome = self.run(CommandKind.CHUNKED, self.chunk_command(i, stop))
        assert not outcome.error, outcome.detail

    def entries(self):
        return [self.log.entry(i) for i in range(self.log.count)]

    def retained(self):
        return [one for one in self.batches if one.end > self.log.start]
