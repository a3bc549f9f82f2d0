"""Data that a node writes as a follower leaves the page cache, and remains readable."""

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from disk_fixture import SMALL, DiskLogFixture, accept, in_hand, running

from corgi.base.ids import NodeId, Position
from corgi.base.limits import KIB, MIB
from corgi.base.ports import LogRecord, RecordKind
from corgi.core.paxos.messages import Accepted
from corgi.server.runtime import disk, eviction, platform
from corgi.server.runtime.eviction import JOB_BYTES, RUN_BYTES_MIN, Evictor
from corgi.server.runtime.segments import segment_path
from waiting import eventually

SEGMENT_BYTES = 64 * MIB
HEADER = 40


def vote(slot: int, payload: bytes, *, lazy: bool = False) -> LogRecord:
    """Return a follower's record."""
    record = accept(slot, payload, lazy=lazy)
    record.release = (NodeId(1), Accepted(record.group, record.ballot, record.slot))
    return record


def copy(kind: RecordKind, payload: bytes) -> LogRecord:
    record = accept(1, payload)
    record.kind = kind
    return record


@pytest.fixture
def evicted(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """The (offset, length) of each range that was evicted."""
    ranges: list[tuple[int, int]] = []
    really_advise = platform.advise

    def advise(fd: int, offset: int, length: int, advice: str) -> None:
        really_advise(fd, offset, length, advice)
        if advice == "DONTNEED":
            ranges.append((offset, length))

    monkeypatch.setattr(platform, "advise", advise)
    return ranges


class Log:
    """An evictor whose jobs run when the test says so."""

    def __init__(self, folder: Path) -> None:
        segment_path(folder, 1).touch()
        self.jobs: list[tuple[Callable[[], None], Callable[[object], None]]] = []
        self.evictor = Evictor(folder, SEGMENT_BYTES, lambda work, done: self.jobs.append((work, done)))
        self.end = SEGMENT_BYTES

    def sync(self, *records: LogRecord) -> list[int]:
        """Place the records in one batch, and return their offsets."""
        for record in records:
            record.position = Position(self.end + HEADER)
            self.end = record.position + len(record.payload)
        self.evictor.synced(records)
        return [record.position - SEGMENT_BYTES for record in records]

    def run_job(self) -> None:
        work, done = self.jobs.pop()
        work()
        done(None)


def test_only_follower_data_and_copies_are_evicted(tmp_path: Path, evicted: list[tuple[int, int]]) -> None:
    log, value = Log(tmp_path), bytes(MIB)
    at = log.sync(
        vote(1, value),
        vote(2, value),
        accept(3, value),
        copy(RecordKind.LEARNED, value),
        vote(4, value, lazy=True),
        vote(5, bytes(RUN_BYTES_MIN - 1)),
        accept(6, b"small"),
        copy(RecordKind.STORE, value),
    )
    log.run_job()
    assert evicted == [(at[0], 2 * MIB + HEADER), (at[3], MIB), (at[7], MIB)]


def test_small_runs_share_a_job(tmp_path: Path, evicted: list[tuple[int, int]]) -> None:
    log, count = Log(tmp_path), JOB_BYTES // RUN_BYTES_MIN
    for slot in range(count):
        assert not log.jobs
        log.sync(vote(slot, bytes(RUN_BYTES_MIN)))
    log.run_job()
    assert len(evicted) == count


def test_a_blocked_thread_gets_one_job_and_the_backlog_is_bounded(
    tmp_path: Path, evicted: list[tuple[int, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(eviction, "RUNS_MAX", 3)
    log, value = Log(tmp_path), bytes(JOB_BYTES)
    for slot in range(10):
        log.sync(vote(slot, value))
    assert len(log.jobs) == 1
    log.run_job()
    log.sync(accept(11))
    log.run_job()
    assert len(evicted) == 1 + 3


def test_a_deleted_segment_is_skipped(tmp_path: Path, evicted: list[tuple[int, int]]) -> None:
    log = Log(tmp_path)
    log.sync(vote(1, bytes(JOB_BYTES)))
    segment_path(tmp_path, 1).unlink()
    log.run_job()
    assert evicted == []


async def test_nothing_is_evicted_before_its_sync(
    tmp_path: Path, evicted: list[tuple[int, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    for module, limit in ((eviction, "JOB_BYTES"), (eviction, "RUN_BYTES_MIN"), (disk, "RUN_BYTES_MIN")):
        monkeypatch.setattr(module, limit, KIB)
    async with in_hand(tmp_path) as (world, syncer):
        world.log.append(vote(1, bytes(4 * KIB)))
        await eventually(lambda: bool(syncer.writes))
        assert evicted == []
        syncer.finish()
        await eventually(lambda: bool(evicted))


async def test_evicted_values_can_be_read_and_recovered(tmp_path: Path, evicted: list[tuple[int, int]]) -> None:
    options = replace(SMALL, segment_bytes=4 * MIB, batch_bytes_max=MIB)
    records = [(vote if slot % 3 else accept)(slot, os.urandom(512 * KIB)) for slot in range(24)]
    async with running(tmp_path, options) as world:
        for record in records:
            world.log.append(record)
        await world.until_released(len(records))
        await eventually(lambda: sum(length for _, length in evicted) >= JOB_BYTES)
        for record in records:
            assert await world.read(record, len(record.payload)) == record.payload
    again = DiskLogFixture(tmp_path, options)
    assert again.recover() == list(range(24))
    await again.log.close()
