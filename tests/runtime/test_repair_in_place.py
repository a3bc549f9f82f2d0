"""In-place repair of a payload: a missing location is reported as an error, and does not kill a reader thread."""

import asyncio
from pathlib import Path

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, Position
from corgi.core.log.record import DATA_FROM, RECORD_HEADER_BYTES, LogIdentity
from corgi.server.runtime.reads import Reads
from corgi.server.runtime.segments import make_segment, repair_record, segment_path
from waiting import PATIENCE_S

IDENTITY = LogIdentity(b"c" * 16, NodeId(1))
SEGMENT_BYTES = 64 * 1024


@pytest.mark.parametrize("size", [0, 100, DATA_FROM, DATA_FROM + 10, DATA_FROM + RECORD_HEADER_BYTES])
def test_repair_of_a_truncated_segment_fails_cleanly(tmp_path: Path, size: int) -> None:
    """Regression: a truncated segment killed a reader thread. Once all threads were dead, cold reads stopped."""
    make_segment(tmp_path, IDENTITY, 1, SEGMENT_BYTES, 7)
    with segment_path(tmp_path, 1).open("r+b") as file:
        file.truncate(size)
    position = Position(SEGMENT_BYTES + DATA_FROM + RECORD_HEADER_BYTES)
    error = repair_record(tmp_path, IDENTITY, SEGMENT_BYTES, position, b"payload")
    assert error is not None
    assert error.code == "record-damaged"
    assert segment_path(tmp_path, 1).stat().st_size == size


async def test_reader_thread_survives_a_failing_job(tmp_path: Path) -> None:

    def fail() -> None:
        raise IndexError

    make_segment(tmp_path, IDENTITY, 1, SEGMENT_BYTES, 7)
    reads = Reads(tmp_path, SEGMENT_BYTES, asyncio.get_running_loop())
    try:
        for _ in range(4):  # more than there are threads
            told: asyncio.Future[CorgiError | None] = asyncio.get_running_loop().create_future()
            reads.call(fail, told.set_result)
            error = await asyncio.wait_for(told, PATIENCE_S)
            assert error is not None
            assert error.code == "invariant-failed"
        read: asyncio.Future[bytes | CorgiError] = asyncio.get_running_loop().create_future()
        reads.read(Position(SEGMENT_BYTES), 8, read.set_result)
        assert await asyncio.wait_for(read, PATIENCE_S) == b"CORGIWAL"
    finally:
        reads.close()
