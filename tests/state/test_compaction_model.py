"""Compaction with tombstones and transactions, compared with a model that is a list of records."""

from dataclasses import dataclass
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from restarting_driver import RestartingDriver
from state_values import TOPIC
from transaction_commands import begin, end

from corgi.base import levels
from corgi.base.batches.batch import ATTRIBUTE_CONTROL, parse_header
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import Offset
from corgi.base.records import decode_batch, encode_batch, restamped
from corgi.core.state.commands import encode_log_start
from corgi.core.state.partitions.compaction import (
    Compacted,
    NewestOffsets,
    encode_compacted,
    horizon_due,
    outcomes,
    survivors,
)

pytestmark = pytest.mark.long


STEPS = 50
DAY_MS = 86_400_000
RETENTION_MS = 20
PRODUCERS = (700, 701)


@dataclass
class Record:
    """A record, or the marker of a transaction. ``covered_ms`` is when the first pass covered it."""

    offset: int
    key: bytes | None = None
    value: bytes | None = None
    marker: bool = False
    open_by: int = 0
    aborted: bool = False
    covered_ms: int | None = None

    @property
    def expires(self) -> bool:
        return self.marker or (self.key is not None and self.value is None)


class Model:
    """Tombstones age in true time from level 5 on. Below it, they age with the highest date so far."""

    def __init__(self, level: levels.Level) -> None:
        self.records: list[Record] = []
        self._level = level
        self._now_ms = 0

    def pass_time(self, true_ms: int, date_ms: int) -> None:
        self._now_ms = true_ms if self._level >= levels.ELAPSED_TIME else max(self._now_ms, date_ms)

    def compact(self, to: int, kept: set[int]) -> None:
        """Compact below ``to``. Tombstones and markers expire in groups, so ``kept`` tells which have not yet."""
        below = [one for one in self.records if one.offset < to]
        newest = {one.key: one.offset for one in below if not one.aborted}
        for one in below:
            if one.aborted or (one.key is not None and newest[one.key] != one.offset):
                self.records.remove(one)
            elif one.expires and one.offset not in kept:
                assert one.covered_ms is not None, "it was dropped together with the records that it hides"
                assert one.covered_ms + RETENTION_MS <= self._now_ms, "it expired too early"
                self.records.remove(one)
            elif one.covered_ms is None:
                one.covered_ms = self._now_ms

    def stable_end(self, end_offset: int) -> int:
        return min([one.offset for one in self.records if one.open_by], default=end_offset)


class Partition(RestartingDriver):
    def __init__(self, level: levels.Level, chance: Random) -> None:
        super().__init__(level, cleanup="compact", delete_retention_ms=str(RETENTION_MS))
        self.model = Model(level)
        self.running: set[int] = set()
        self._chance = chance
        self._numbers = dict.fromkeys(PRODUCERS, 0)
        self._sequences = dict.fromkeys(PRODUCERS, 0)

    def tick(self, passed_ms: int) -> None:
        self.now_ms += passed_ms
        self.run(CommandKind.TICK, b"")
        self.model.pass_time(self.now_ms, self.date_ms)

    def publish(self, producer: int = 0) -> None:
        chance = self._chance
        keys = chance.choices([b"a", b"b", b"c", b"d", b"", None], k=chance.choice([1, 1, 2, 4]))
        pairs = [(key, chance.choice([None, b"", b"v"])) for key in keys]
        batch = encode_batch([(*pair, (), 0) for pair in pairs], codec=chance.choice(["none", "lz4"]))
        if producer:
            if producer not in self.running:
                self.running.add(producer)
                self._numbers[producer] += 1
                assert begin(self, self._numbers[producer], 0, pid=producer) == "ok"
            batch = bytes(restamped(batch, producer, 0, self._sequences[producer], transactional=True))
            self._sequences[producer] += len(pairs)
        error, base = self.append(0, batch)
        assert not error
        self.model.records += [Record(at, *pair, open_by=producer) for at, pair in enumerate(pairs, base)]

    def finish(self, producer: int, *, commit: bool) -> None:
        self.running.remove(producer)
        assert end(self, self._numbers[producer], commit=commit, pid=producer) == "ok"
        for one in self.model.records:
            if one.open_by == producer:
                one.open_by, one.aborted = 0, not commit
        self.model.records.append(Record(self.log.end - 1, marker=True))

    def trim(self) -> None:
        stable = self.model.stable_end(self.log.end)
        start = self._chance.choice([base for base, _ in self.batches() if base <= stable][:3])
        self.run(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, Offset(start))]))
        self.model.records = [one for one in self.model.records if one.offset >= start]

    def compact(self, *, whole: bool) -> None:
        """Run a pass as the leader does, in one or two commands."""
        log, stable = self.log, self.model.stable_end(self.log.end)
        ends = [base for base, _ in self.batches() if log.cleaned.to <= base <= stable and base]
        if not ends:
            return
        to = Offset(ends[-1] if whole else self._chance.choice(ends))
        horizon = horizon_due(log, self.machine.elapsed_ms, self.machine.level)
        batches = [(Offset(base), batch) for base, batch in self.batches() if base < to]
        newest, transactions = NewestOffsets(), outcomes(log, self.machine.level)
        for base, batch in batches:
            if base >= log.cleaned.to:
                newest.add(batch, base, transactions)
        found = [(base, batch, survivors(batch, base, newest, horizon, transactions)) for base, batch in batches]
        changes = [(base, one.batch) for base, batch, one in found if one.batch is not batch]
        left, split = any(one.tombstones for _, _, one in found), self._chance.randint(0, len(changes))
        for done_to, some in ((Offset(0), changes[:split]), (to, changes[split:])):
            body = encode_compacted(Compacted(TOPIC, 0, log.cleaned.commands, done_to, horizon, left, some))
            assert self.code(CommandKind.COMPACTED, body) == "ok"
            assert self.machine.stored == sum(batch is not None for _, batch in some)
            assert self.code(CommandKind.COMPACTED, body) == "unsettled"
        count = len(self.model.records)
        self.model.compact(to, {row[0] for row in self.read()})
        assert sum(one.records for _, _, one in found) == count - len(self.model.records)

    def read(self) -> list[tuple[int, bytes | None, bytes | None, bool]]:
        """Return each record's offset, key and value, and whether it is hidden from readers of committed data."""
        rows, transactions = [], self.log.transactions
        for base, batch in self.batches():
            header = parse_header(batch)
            hidden = transactions is not None and transactions.hides(header.producer_id, Offset(base))
            for one in decode_batch(batch):
                content = (None, None) if header.attributes & ATTRIBUTE_CONTROL else (one.key, one.value)
                rows.append((base + one.offset - header.base_offset, *content, hidden))
        return rows

    def check_equal(self) -> None:
        assert self.read() == [(one.offset, one.key, one.value, one.aborted) for one in self.model.records]
        if (transactions := self.log.transactions) is not None:
            assert transactions.stable_end(self.log.end) == self.model.stable_end(self.log.end)
            markers = {one.offset for one in self.model.records if one.marker}
            aborts = {one.last for one in transactions.aborted()}
            assert aborts <= markers, "an aborted range is known only while its marker is stored"
            assert aborts == set(filter(transactions.is_abort_marker, range(self.log.end)))


@pytest.mark.parametrize("level", [levels.ELAPSED_TIME - 1, levels.ELAPSED_TIME])
@given(seed=st.integers(0, 2**32))
@example(seed=1)
def test_compaction_with_tombstones_matches_a_model(level: levels.Level, seed: int) -> None:
    chance = Random(seed)
    partition = Partition(level, chance)
    partition.publish()
    for _ in range(STEPS):
        if chance.random() < 0.05:
            partition.step_ms = chance.choice([0, RETENTION_MS, DAY_MS])
        partition.tick(chance.choice([0, 0, 1, RETENTION_MS - 1]))
        action = chance.random()
        if action < 0.5:
            partition.publish(chance.choice([0, 0, *PRODUCERS]))
        elif action < 0.7 and partition.running:
            partition.finish(chance.choice(sorted(partition.running)), commit=chance.random() < 0.5)
        elif action < 0.92:
            partition.compact(whole=chance.random() < 0.5)
        elif action < 0.96:
            partition.trim()
        else:
            partition.restart()
        partition.check_equal()
    for producer in sorted(partition.running):
        partition.finish(producer, commit=True)
    newest = partition.log.end
    partition.publish()
    if level < levels.ELAPSED_TIME:
        partition.step_ms = DAY_MS  # log time stalls while the date is behind it
    for _ in range(3):  # the first pass covers everything, and at most two groups of tombstones then wait
        partition.compact(whole=True)
        partition.check_equal()
        partition.tick(RETENTION_MS)
    assert not [one for one in partition.model.records if one.expires and one.offset < newest]
