"""What this machine needs for the same bytes without any broker, as a bound for brokers that sync."""

import contextlib
import os
import socket
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import IO

from benchmarks.brokers.cluster import NODES

NAME = "Bare bound"
CHUNK_BYTES = 1 << 20
CHUNKS = 128
CHUNKS_PER_SYNC = 4  # as large as the largest batch of Corgi's log
PASSES = 2  # the second overwrites cached pages and allocated blocks, which is the cheapest write
SAMPLES = 200
PAGE_BYTES = 4096

Link = tuple[socket.socket, socket.socket]


def measure(sizes: Sequence[int], chunks: int = CHUNKS) -> dict[str, float]:
    """Return the figures under the names that ``worker`` uses, for messages of these sizes."""
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(tempfile.TemporaryFile()) for _ in range(NODES)]
        threads = stack.enter_context(ThreadPoolExecutor(NODES))
        links = [stack.enter_context(_link()) for _ in range(NODES)]
        published = min(_timed(lambda: _replicate(links, files, chunks, threads)) for _ in range(PASSES))
        read = _timed(lambda: _send_file(links[0], files[0], chunks, threads))
        floor_ms = 1000 * (_sync_s(files[0]) + 2 * _round_trip_s(links[0], threads))
    figures = {"p50_ms": floor_ms, "delivery_p50_ms": floor_ms}
    for size in sizes:
        count = chunks * CHUNK_BYTES / size
        for name, (took_s, used_s) in (("published", published), ("read", read)):
            figures[f"{name}_{size}"] = count / took_s
            figures[f"{name}_cpu_{size}"] = used_s / count * 1e6
    return figures


@contextlib.contextmanager
def _link() -> Iterator[Link]:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as near,
        listener.accept()[0] as far,
    ):
        for end in (near, far):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            yield near, far
        finally:
            near.shutdown(socket.SHUT_RDWR)  # ends a thread that still waits


def _timed(work: Callable[[], float]) -> tuple[float, float]:
    """Return the elapsed time, and the CPU time without the client's part, which ``work`` returns."""
    began, before = time.perf_counter(), time.process_time()
    client_s = work()
    return time.perf_counter() - began, time.process_time() - before - client_s


def _replicate(links: Sequence[Link], files: Sequence[IO[bytes]], chunks: int, threads: ThreadPoolExecutor) -> float:
    """Send each chunk to the first node, which passes it to the others. Each node writes and syncs."""

    def store(number: int) -> None:
        chunk = bytearray(CHUNK_BYTES)
        os.lseek(files[number].fileno(), 0, os.SEEK_SET)
        for count in range(1, chunks + 1):
            links[number][1].recv_into(chunk, CHUNK_BYTES, socket.MSG_WAITALL)
            for near, _far in () if number else links[1:]:
                near.sendall(chunk)
            os.write(files[number].fileno(), chunk)
            if count % CHUNKS_PER_SYNC == 0:
                os.fdatasync(files[number].fileno())

    before, data = time.thread_time(), os.urandom(CHUNK_BYTES)
    nodes = [threads.submit(store, number) for number in range(NODES)]
    for _ in range(chunks):
        links[0][0].sendall(data)
    for node in nodes:
        node.result()
    return time.thread_time() - before


def _send_file(link: Link, file: IO[bytes], chunks: int, threads: ThreadPoolExecutor) -> float:
    before, chunk = time.thread_time(), bytearray(CHUNK_BYTES)
    sent = threads.submit(link[1].sendfile, file, 0, chunks * CHUNK_BYTES)
    for _ in range(chunks):
        link[0].recv_into(chunk, CHUNK_BYTES, socket.MSG_WAITALL)
    sent.result()
    return time.thread_time() - before


def _sync_s(file: IO[bytes]) -> float:
    """Return the median time to overwrite and sync one page, which needs no change of metadata."""

    def sync() -> None:
        os.pwrite(file.fileno(), bytes(PAGE_BYTES), 0)
        os.fdatasync(file.fileno())

    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # or the page is part of a larger folio
    return _median_s(sync)


def _round_trip_s(link: Link, threads: ThreadPoolExecutor) -> float:
    near, far = link

    def echo() -> None:
        for _ in range(SAMPLES):
            far.sendall(far.recv(1))

    def ask() -> None:
        near.sendall(b"?")
        near.recv(1)

    threads.submit(echo)
    return _median_s(ask)


def _median_s(work: Callable[[], None]) -> float:
    taken = []
    for _ in range(SAMPLES):
        began = time.perf_counter()
        work()
        taken.append(time.perf_counter() - began)
    return statistics.median(taken)
