"""Measure one gateway process against an empty handler and against the SDK, and its memory with idle streams.

Usage: python benchmarks/gateway.py [--rounds 5] [--streams 10000] [--only rates|streams|inboxes]

The cluster has three nodes on this machine. Rounds are interleaved, and the medians of their ratios are reported. The
load generator and the nodes compete with the gateway for cores, so each rate is also given per second of CPU time.
"""

import argparse
import asyncio
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable
from pathlib import Path

import uvloop

import corgi
from corgi.server.local import LocalCluster, LocalOptions

VALUE = b"x" * 100
BATCH = 1_000
AT_ONCE = 50
IDLE_S = 7
PARTS = ("rates", "streams", "inboxes")


def request(method: str, path: str, body: bytes = b"", content_type: str = "text/plain") -> bytes:
    head = f"{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: {content_type}\r\n"
    return f"{head}content-length: {len(body)}\r\n\r\n".encode() + body


async def load(port: int, data: bytes, connections: int, each: int) -> None:
    """Send requests over keep-alive connections, one at a time on each."""

    async def connection() -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for _ in range(each):
            writer.write(data)
            head = await reader.readuntil(b"\r\n\r\n")
            assert head[9:12] in (b"201", b"204"), head
            await reader.readexactly(int(head.partition(b"content-length: ")[2].partition(b"\r")[0] or 0))
        writer.close()

    await asyncio.gather(*[connection() for _ in range(connections)])


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_mb(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize() / 1e6


async def rates(count: int, work: Awaitable[object], pid: int) -> tuple[float, float]:
    """Return the operations per second, and per second of the process's CPU time."""
    started, used = time.perf_counter(), cpu_s(pid)
    await work
    return count / (time.perf_counter() - started), count / max(cpu_s(pid) - used, 0.01)


def report(name: str, pairs: list[tuple[tuple[float, float], tuple[float, float]]]) -> None:
    for at, unit in enumerate(("s", "CPU s")):
        ours, theirs = (statistics.median(pair[side][at] for pair in pairs) for side in (0, 1))
        ratio = statistics.median(pair[0][at] / pair[1][at] for pair in pairs)
        print(f"{name}: {ours:,.0f} against {theirs:,.0f} per {unit}, ratio {ratio:.0%}")


async def measure_rates(servers: str, port: int, pid: int, rounds: int) -> None:
    single = request("POST", "/v1/topics/bench/messages", VALUE)
    document = json.dumps({"messages": [{"value": VALUE.decode()}] * BATCH}).encode()
    batch = request("POST", "/v1/topics/bench/batch", document, "application/json")
    async with corgi.connect(servers) as mq:
        await mq.topics.create("bench", partitions=4)

        async def sdk() -> None:
            for _ in range(25):
                (await mq.publish_many("bench", [VALUE] * BATCH)).raise_first()

        await load(port, batch, 1, 1)
        singles, batches = [], []
        for _ in range(rounds):
            empty = await rates(10_240, load(port, request("GET", "/livez"), 256, 40), pid)
            singles.append((await rates(10_240, load(port, single, 256, 40), pid), empty))
            direct = await rates(200 * BATCH, asyncio.gather(*[sdk() for _ in range(8)]), os.getpid())
            batches.append((await rates(200 * BATCH, load(port, batch, 8, 25), pid), direct))
        report("single publishes against an empty handler", singles)
        report("batched messages against the SDK", batches)


async def follow(port: int, paths: list[str]) -> list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Open an event stream for each path."""

    async def one(path: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(request("GET", path))
        assert (line := await reader.readline()).startswith(b"HTTP/1.1 200"), line + await reader.read(1_000)
        await reader.readuntil(b"event: ready")
        return reader, writer

    opened = []
    for first in range(0, len(paths), AT_ONCE):
        opened += await asyncio.gather(*map(one, paths[first : first + AT_ONCE]))
    return opened


async def measure_streams(servers: str, port: int, pid: int, count: int, *, inboxes: bool) -> None:
    """Measure streams of one topic by one caller, or of one queue and token each."""
    async with corgi.connect(servers, request_timeout="60s") as mq:
        topic = "inboxes" if inboxes else "news"
        await mq.topics.create(topic, partitions=6, queues=inboxes or None)
        keys = [f"user-{number}" for number in range(count if inboxes else 1)]
        paths = [] if inboxes else [f"/v1/topics/{topic}/stream"] * count
        if inboxes:
            await mq.users.add("backend", admin=True)
        while len(paths) < count:
            some = keys[len(paths) : len(paths) + AT_ONCE]
            tokens = await asyncio.gather(
                *[mq.tokens.create("backend", topic=topic, key=key, group="web") for key in some]
            )
            path = f"/v1/topics/{topic}/queue/stream?group=web&key={{}}&access_token={{}}"
            paths += [path.format(key, token.secret) for key, token in zip(some, tokens, strict=True)]
        started = time.perf_counter()
        opened = await follow(port, paths)
        opening_s, used = time.perf_counter() - started, cpu_s(pid)
        await asyncio.sleep(IDLE_S)
        callers = "one token each" if inboxes else "one caller"
        print(
            f"{count:,} idle event streams of {callers}: {resident_mb(pid):.0f} MB "
            f"resident, {(cpu_s(pid) - used) / IDLE_S:.0%} of a core, opened in {opening_s:.0f} s"
        )
        started = time.perf_counter()
        await mq.publish_many(topic, [(key, "to everyone") for key in keys])
        for reader, _ in opened:
            await reader.readuntil(b"to everyone")
        print(f"a message reached each of them within {time.perf_counter() - started:.2f} s")
        for _, writer in opened:
            writer.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--streams", type=int, default=10_000)
    parser.add_argument("--only", choices=PARTS)
    arguments = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with tempfile.TemporaryDirectory() as folder, LocalCluster(LocalOptions(Path(folder))) as cluster:
        command = [sys.executable, "-m", "corgi", "gateway", "--listen", "127.0.0.1:0", "--cluster", cluster.native]
        for part in [arguments.only] if arguments.only else PARTS:
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as gateway:
                try:
                    target = cluster.native, int(gateway.stdout.readline().rpartition(":")[2]), gateway.pid
                    if part == "rates":
                        uvloop.run(measure_rates(*target, arguments.rounds))
                    else:
                        count = min(arguments.streams, (files_max - 100) // (2 if part == "inboxes" else 1))  # sockets
                        uvloop.run(measure_streams(*target, count, inboxes=part == "inboxes"))
                finally:
                    gateway.terminate()


if __name__ == "__main__":
    main()
