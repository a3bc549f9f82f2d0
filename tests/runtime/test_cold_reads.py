"""Cold reads: served on the event loop if the data is in the page cache, and by threads otherwise.

The tests mock the page cache, so they do not depend on this machine's file system.
"""

import asyncio
import errno
import os
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import Position
from corgi.server.runtime import nowait, page_cache
from corgi.server.runtime import reads as reads_module
from corgi.server.runtime.reads import Reads
from corgi.server.runtime.segments import segment_path
from waiting import PATIENCE_S, eventually

SEGMENT_BYTES = 64 * 1024
CONTENT = os.urandom(SEGMENT_BYTES)
AT = Position(SEGMENT_BYTES)  # where segment 1 begins

Answer = Callable[[int], int]  # maps the bytes requested to the bytes cached


class Memory:
    """A mock of the page cache. ``asked`` records the requested offsets."""

    def __init__(self) -> None:
        self.answer: Answer = lambda length: length
        self.asked: list[int] = []
        self.windows_cached = False

    def read(self, fd: int, buffer: bytearray, offset: int) -> int:
        assert threading.current_thread() is threading.main_thread()
        if len(buffer) == 1:  # the probe of a read-ahead window
            return int(self.windows_cached)
        self.asked.append(offset)
        found = os.pread(fd, self.answer(len(buffer)), offset)
        buffer[: len(found)] = found
        return len(found)


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> Memory:
    memory = Memory()
    monkeypatch.setattr(nowait, "read", memory.read)
    return memory


@pytest.fixture
async def reads(tmp_path: Path, memory: Memory) -> AsyncIterator[Reads]:
    """Yield a reader for a log of two segments with the same content."""
    for number in (1, 2):
        segment_path(tmp_path, number).write_bytes(CONTENT)
    reads = Reads(tmp_path, SEGMENT_BYTES, asyncio.get_running_loop())
    yield reads
    reads.close()


async def read(reads: Reads, offset: int, length: int = 10) -> bytes | CorgiError:
    answer: asyncio.Future[bytes | CorgiError] = asyncio.get_running_loop().create_future()
    reads.read(Position(AT + offset), length, answer.set_result)
    assert not answer.done(), "the callback never runs before read returns"
    return await asyncio.wait_for(answer, PATIENCE_S)


def failing(code: int) -> Answer:
    def fail(length: int) -> int:
        raise OSError(code, os.strerror(code))

    return fail


def open_files(folder: Path) -> list[str]:
    """Return the files under ``folder`` that this process has open."""
    names = []
    for fd in os.listdir("/proc/self/fd"):
        try:
            name = os.readlink(f"/proc/self/fd/{fd}")
        except OSError:  # the descriptor of the directory listing itself
            continue
        if name.startswith(str(folder)):
            names.append(name)
    return names


async def test_loop_reads_cached_data_from_an_opened_segment(reads: Reads, memory: Memory) -> None:
    assert await read(reads, 0) == CONTENT[:10]
    assert memory.asked == []
    assert await read(reads, 100) == CONTENT[100:110]
    assert await read(reads, 50, 2000) == CONTENT[50:2050]
    assert memory.asked == [100, 50]
    assert (reads.reads, reads.bytes) == (3, 2020)


@pytest.mark.parametrize("answer", [failing(errno.EAGAIN), lambda length: length - 1, lambda length: 0])
async def test_uncached_data_is_read_by_a_thread(reads: Reads, memory: Memory, answer: Answer) -> None:
    await read(reads, 0)
    memory.answer = answer
    assert await read(reads, 100) == CONTENT[100:110]
    memory.answer = lambda length: length
    assert await read(reads, 200) == CONTENT[200:210]
    assert memory.asked == [100, 200], "the next read tries the page cache again"


async def test_unsupported_nowait_read_is_tried_once(reads: Reads, memory: Memory, tmp_path: Path) -> None:
    await read(reads, 0)
    memory.answer = failing(errno.EOPNOTSUPP)
    for offset in (100, 200, 300):
        assert await read(reads, offset) == CONTENT[offset : offset + 10]
    assert memory.asked == [100]
    assert len(open_files(tmp_path)) <= reads_module.THREADS, "the event loop keeps no file open"


async def test_a_system_without_such_reads_is_never_asked(
    tmp_path: Path, memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nowait, "read", None)
    segment_path(tmp_path, 1).write_bytes(CONTENT)
    reads = Reads(tmp_path, SEGMENT_BYTES, asyncio.get_running_loop())
    try:
        for offset in (0, 100):
            assert await read(reads, offset) == CONTENT[offset : offset + 10]
        assert memory.asked == []
    finally:
        reads.close()


async def test_long_values_are_left_to_the_threads(
    reads: Reads, memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page_cache, "LENGTH_MAX", 1000)
    await read(reads, 0)
    assert await read(reads, 0, 1001) == CONTENT[:1001]
    assert memory.asked == []


@pytest.mark.parametrize(("limit", "most"), [("TURN_BYTES", 500), ("TURN_READS", 5)])
async def test_many_reads_do_not_block_the_event_loop(
    reads: Reads, memory: Memory, monkeypatch: pytest.MonkeyPatch, limit: str, most: int
) -> None:
    await read(reads, 0)
    monkeypatch.setattr(reads_module, limit, most)
    answers: list[bytes | CorgiError] = []
    for offset in range(0, 2300, 100):
        reads.read(Position(AT + offset), 100, answers.append)
    counts = []
    while len(answers) < 23:
        await asyncio.sleep(0)
        counts.append(len(answers))
    assert counts == [5, 10, 15, 20, 23]
    assert b"".join(answer for answer in answers if isinstance(answer, bytes)) == CONTENT[:2300]


async def test_failing_callback_does_not_affect_others(reads: Reads, memory: Memory) -> None:
    failures = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failures.append(context["exception"]))
    await read(reads, 0)

    def fail(_: bytes | CorgiError) -> None:
        raise IndexError

    reads.read(AT, 10, fail)
    assert await read(reads, 100) == CONTENT[100:110]
    assert [type(failure) for failure in failures] == [IndexError]


async def test_a_miss_starts_read_ahead_in_a_thread(
    reads: Reads, memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    fetched: asyncio.Queue[tuple[int, int]] = asyncio.Queue()

    def advise(fd: int, offset: int, length: int, advice: int) -> None:
        assert threading.current_thread() is not threading.main_thread()
        assert advice == os.POSIX_FADV_WILLNEED
        number = int(Path(os.readlink(f"/proc/self/fd/{fd}")).stem, 16)
        if length == reads_module.AHEAD_BYTES:  # not a thread's own read
            loop.call_soon_threadsafe(fetched.put_nowait, (number, offset))

    await read(reads, 0)
    monkeypatch.setattr(reads_module, "AHEAD_BYTES", SEGMENT_BYTES // 4)
    monkeypatch.setattr(os, "posix_fadvise", advise)
    await miss(reads, memory, 5)
    for offset in (10, 20, SEGMENT_BYTES // 4, SEGMENT_BYTES // 2, SEGMENT_BYTES - 100):
        await read(reads, offset)
    requests = [await asyncio.wait_for(fetched.get(), PATIENCE_S) for _ in range(4)]
    assert sorted(requests) == [*[(1, n * SEGMENT_BYTES // 4) for n in (1, 2, 3)], (2, 0)]
    await miss(reads, memory, 30)
    await read(reads, 40)
    assert await asyncio.wait_for(fetched.get(), PATIENCE_S) == (1, SEGMENT_BYTES // 4), "it may have been evicted too"


async def miss(reads: Reads, memory: Memory, offset: int) -> None:
    memory.answer = failing(errno.EAGAIN)
    assert await read(reads, offset) == CONTENT[offset : offset + 10]
    memory.answer = lambda length: length


async def test_a_cached_window_ends_the_read_ahead(
    reads: Reads, memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    await read(reads, 0)
    monkeypatch.setattr(reads_module, "AHEAD_BYTES", SEGMENT_BYTES // 4)
    await miss(reads, memory, 5)
    monkeypatch.setattr(reads, "_submit", lambda *_: pytest.fail("a thread was used"))
    memory.windows_cached = True
    assert reads.read_cached(Position(AT + 100), 50) == CONTENT[100:150]
    assert (reads.reads, reads.bytes) == (3, 70)
    memory.windows_cached = False
    assert reads.read_cached(Position(AT + SEGMENT_BYTES // 4), 50) is not None


async def test_cache_hits_do_not_fetch_the_evicted_data_between_them(
    reads: Reads, memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads_module, "AHEAD_BYTES", SEGMENT_BYTES // 4)
    await read(reads, 0)
    monkeypatch.setattr(reads, "_submit", lambda *_: pytest.fail("a thread was used"))
    for offset in range(0, SEGMENT_BYTES, SEGMENT_BYTES // 8):
        assert await read(reads, offset) == CONTENT[offset : offset + 10]


async def test_an_immediate_read_misses_if_the_file_is_unopened_uncached_truncated_or_freed(
    reads: Reads, memory: Memory, tmp_path: Path
) -> None:
    assert reads.read_cached(AT, 10) is None
    await read(reads, 0)
    assert reads.read_cached(AT, 10) == CONTENT[:10]
    memory.answer = failing(errno.EAGAIN)
    assert reads.read_cached(AT, 10) is None
    memory.answer = lambda length: length
    os.truncate(segment_path(tmp_path, 1), 100)
    assert reads.read_cached(AT, 101) is None
    reads.freed([1])
    assert reads.read_cached(AT, 10) is None


async def test_a_freed_segment_is_not_kept_open_by_the_loop(reads: Reads, memory: Memory, tmp_path: Path) -> None:
    await read(reads, 0)
    await read(reads, 0)
    assert memory.asked == [0]
    before = len(open_files(tmp_path))
    reads.freed([1])
    assert len(open_files(tmp_path)) < before
    segment_path(tmp_path, 1).unlink()
    gone = await read(reads, 0)
    assert isinstance(gone, CorgiError)
    assert gone.code == "record-damaged"
    assert memory.asked == [0]


@pytest.mark.long
async def test_idle_threads_do_not_keep_a_freed_segment_open(reads: Reads, tmp_path: Path) -> None:
    await read(reads, 0)
    reads.freed([1])
    await eventually(lambda: not open_files(tmp_path))


async def test_where_the_loop_may_open_no_file_threads_read(
    reads: Reads, memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    really_open = os.open

    def open_in_threads(path: Path, flags: int) -> int:
        if threading.current_thread() is threading.main_thread():
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return really_open(path, flags)

    monkeypatch.setattr(os, "open", open_in_threads)
    for offset in (0, 100, 200):
        assert await read(reads, offset) == CONTENT[offset : offset + 10]
    assert memory.asked == []


async def test_the_loop_keeps_few_files_open(reads: Reads, memory: Memory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_cache, "OPEN_MAX", 1)
    for offset in (0, SEGMENT_BYTES, 5, 10):
        assert await read(reads, offset) == CONTENT[offset % SEGMENT_BYTES :][:10]
    assert memory.asked == [10]


async def test_pending_reads_fail_at_close(reads: Reads, memory: Memory) -> None:
    await read(reads, 0)
    answers: list[bytes | CorgiError] = []
    reads.read(AT, 10, answers.append)
    reads.close()
    assert not answers
    for _ in range(3):
        await asyncio.sleep(0)
    assert [answer.code for answer in answers if isinstance(answer, CorgiError)] == ["closed"]
