"""A mirrored partition, compared with a model of lists and sets."""

from dataclasses import dataclass, field
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from restarting_driver import RestartingDriver
from state_values import TOPIC, data
from transaction_commands import code

from corgi.base.batches.batch import HEADER
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS
from corgi.base.mirroring.mirrors import CopiedCursor, MirrorEntry
from corgi.core.state.commands import encode_partition_open
from corgi.core.state.consumers.cursors import CheckpointRecord, CursorKey, encode_checkpoint
from corgi.core.state.mirroring.mirrored import encode_mirrored

pytestmark = pytest.mark.long


STEPS = 70
GROUPS = ("a", "b")
Span = tuple[int, int]  # a batch's base offset, and its number of offsets


@dataclass
class Model:
    """``copied`` has the groups whose offset the mirror set last, and not a consumer."""

    batches: list[Span] = field(default_factory=list)
    start: int = 0
    end: int = 0
    promoted: bool = False
    offsets: dict[str, tuple[int, tuple[Span, ...]]] = field(default_factory=dict)
    copied: set[str] = field(default_factory=set)
    rounds: int = 0
    epoch: int = -1
    reports: list[tuple[int, int, bool]] = field(default_factory=list)  # time, the source's end, and "had everything"
    problem: str = ""
    stopped: bool = False

    def write(self, entry: MirrorEntry, spans: list[Span], now_ms: int) -> str:
        if self.promoted:
            return "mirror-fenced"
        expected_ends = [self.end] if spans else [self.end, -1]
        if entry.end not in expected_ends or entry.round not in (self.rounds, -1) or (spans and self.stopped):
            return "mirror-conflict"
        offsets = [self.end - 1, *[offset for base, span in spans for offset in range(base, base + span)]]
        if offsets != sorted(set(offsets)):
            return "corrupt-batch"
        self.end = offsets[-1] + 1
        self.start = max(self.start, min(entry.source_start, self.end))
        self.batches = [(base, span) for base, span in self.batches + spans if base + span > self.start]
        self.epoch = entry.epoch if spans else self.epoch
        if entry.round != -1:
            self.rounds += 1
            for cursor in entry.cursors:
                self._copy(cursor)
        if entry.source_end != -1:
            self.reports.append((now_ms, entry.source_end, self.end >= entry.source_end))
        if not self.stopped and (entry.problem or entry.source_end != -1):
            self.problem, self.stopped = entry.problem, entry.stop
        return "ok"

    def _copy(self, cursor: CopiedCursor) -> None:
        offset = min(cursor.offset, self.end)
        moves_forward = offset > self.offsets.get(cursor.group, (-1,))[0]
        if offset < 0 and cursor.owner_epoch == 0 and cursor.group in self.copied:
            del self.offsets[cursor.group]
            self.copied.remove(cursor.group)
        elif offset >= 0 and cursor.owner_epoch == 0 and (moves_forward or cursor.group in self.copied):
            ranges = [(first, min(stop, self.end)) for first, stop in cursor.ranges if first < self.end]
            self.offsets[cursor.group] = offset, tuple(ranges)
            self.copied.add(cursor.group)

    def progress(self) -> tuple[object, ...]:
        seen_ms, source_end, _ = self.reports[-1] if self.reports else (0, -1, False)
        complete = [time for at, (time, _, whole) in enumerate(self.reports) if whole or at == 0]
        return self.epoch, source_end, seen_ms, max(complete, default=0), self.problem, self.stopped, self.rounds


def batch_at(base: int, span: int, chance: Random) -> bytes:
    count, codec = chance.randint(0, span), chance.randint(0, 4)
    return HEADER.pack(base, 49, -1, 2, 0, codec, span - 1, 0, 0, -1, -1, -1, count)


def draw_spans(end: int, chance: Random) -> list[Span]:
    spans: list[Span] = []
    for _ in range(chance.choice([0, 0, 1, 1, 3])):
        spans.append((max(0, end + chance.choice([0] * 8 + [1, 3, -1])), chance.randint(1, 3)))
        end = sum(spans[-1])
    return spans


def draw_entry(model: Model, spans: list[Span], chance: Random) -> MirrorEntry:
    def near_end() -> int:
        return max(-1, model.end + chance.randint(-4, 4))

    def cursor(group: str) -> CopiedCursor:
        offset = near_end()
        ranges = ((offset + 1, offset + 3),) * chance.randint(0, 1)
        return CopiedCursor(group, 0, offset, ranges, owner_epoch=int(chance.random() < 0.1))

    return MirrorEntry(
        TOPIC,
        0,
        end=chance.choice([model.end] * 8 + [-1, model.end + 1]),
        length=len(spans) * HEADER.size,
        epoch=chance.randint(-1, 3),
        source_start=max(0, near_end()) * (chance.random() < 0.2),
        source_end=chance.choice([-1, near_end()]),
        problem=chance.choice(["", "", "unreachable"]),
        stop=chance.random() < 0.01,
        round=chance.choice([model.rounds] * 4 + [-1, -1, model.rounds + 1]),
        cursors=tuple(map(cursor, chance.sample(GROUPS, chance.randint(0, 2)))),
    )


@given(st.integers(0, 2**32))
@example(1)
@example(1283)  # a deletion
def test_mirrored_partition_matches_a_model(seed: int) -> None:
    chance, model, driver = Random(seed), Model(), RestartingDriver(mirror="following")
    for step in range(STEPS):
        driver.now_ms += chance.randint(0, 5)
        action = chance.random()
        if step == STEPS - 5:
            driver.run(CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, [0, 1], 2, {"mirror": "promoted"}))
            model.promoted = True
        elif action < 0.05:
            driver.restart()
        elif action < 0.1 and not model.promoted:
            assert driver.code(CommandKind.DATA, data((0, batch_at(0, 1, chance)))) == "topic-mirrored"
        elif action < 0.2:  # a consumer commits in this cluster
            group, offset = chance.choice(GROUPS), chance.randint(max(0, model.end - 3), model.end)
            record = encode_checkpoint(CursorKey(group, TOPIC, 0, 0), CheckpointRecord(0, "", offset, reset=True), 0)
            assert driver.code(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, record)])) == "ok"
            model.offsets[group] = offset, ()
            model.copied.discard(group)
        else:
            spans = draw_spans(model.end, chance)
            entry, before = draw_entry(model, spans, chance), (model.start, model.end)
            driver.machine.take_appended()
            body = encode_mirrored([entry], b"".join([batch_at(*span, chance) for span in spans]))
            outcome, expected = driver.run(CommandKind.MIRRORED, body), model.write(entry, spans, driver.now_ms)
            assert [(code(error), end) for error, end in outcome.appends] == [(expected, model.end)]
            assert (code(outcome.error), driver.machine.stored) == (expected, len(spans) * (expected == "ok"))
            assert bool(driver.machine.take_appended()) == (before != (model.start, model.end)), "readers are woken"
        check_equal(driver, model)


def check_equal(driver: RestartingDriver, model: Model) -> None:
    log = driver.log
    assert [(one.base_offset, one.records) for one in map(log.entry, range(log.count))] == model.batches
    assert (log.start, log.end) == (model.start, model.end)
    assert {key.group: (one.offset, one.ranges) for key, one in driver.machine.cursors.items()} == model.offsets
    assert (log.mirror and tuple(log.mirror)[1:8]) == (None if model.promoted else model.progress())
