"""The effect of a greedy user with a quota on another user's publish latency.

    python benchmarks/greedy_user.py

A quiet user publishes single messages to three nodes. In every other round, a greedy user in a second process sends
as much as the nodes take, in one of several ways. The result is the median ratio of the quiet user's p99.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import multiprocessing
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from multiprocessing.synchronize import Event
from pathlib import Path

import corgi
from corgi.base.limits import KIB, MIB
from corgi.bench.pace import schedule
from corgi.server.local import LocalCluster, LocalOptions

RATE = 100  # of the quiet user, per second
TASKS = 64  # of the greedy user
PARTITIONS = 8
SETTLE_S = 1.5  # the quota's burst is not measured
DRAIN_S = 2.0

LOADS: dict[str, Callable[[corgi.Corgi], Awaitable[object]]] = {
    "bulk": lambda mq: mq.publish("greedy", bytes(16 * KIB)),
    "small": lambda mq: mq.publish("greedy", b"x"),
    "requests": lambda mq: mq.topics.offsets("greedy"),
}


def be_greedy(servers: str, load: str, connected: Event, active: Event) -> None:
    async def repeat(mq: corgi.Corgi) -> None:
        while active.is_set():
            with contextlib.suppress(corgi.CorgiError):
                await LOADS[load](mq)

    async def run() -> None:
        async with corgi.connect(servers, user="greedy", password="pw") as mq:
            connected.set()
            while await asyncio.to_thread(active.wait):
                await asyncio.gather(*[repeat(mq) for _ in range(TASKS)])

    asyncio.run(run())


async def p99_ms(mq: corgi.Corgi, seconds: float) -> float:
    async def timed(number: int) -> float:
        began = time.perf_counter()
        await mq.publish("quiet", bytes(100), partition=number % PARTITIONS)
        return time.perf_counter() - began

    tasks: list[asyncio.Task[float]] = []
    async for _ in schedule(RATE, round(RATE * seconds)):
        tasks.append(asyncio.create_task(timed(len(tasks))))
    return 1000 * statistics.quantiles(await asyncio.gather(*tasks), n=100)[-1]


async def compare(mq: corgi.Corgi, servers: str, load: str, rounds: int, seconds: float) -> None:
    context = multiprocessing.get_context("spawn")
    connected, active = context.Event(), context.Event()
    greedy = context.Process(target=be_greedy, args=(servers, load, connected, active))
    greedy.start()
    try:
        if not await asyncio.to_thread(connected.wait, 60):
            raise SystemExit("the greedy user did not connect")
        pairs = []
        for _ in range(rounds):
            alone = await p99_ms(mq, seconds)
            active.set()
            await asyncio.sleep(SETTLE_S)
            pairs.append((alone, await p99_ms(mq, seconds)))
            active.clear()
            await asyncio.sleep(DRAIN_S)
    finally:
        greedy.kill()
        greedy.join()
    alone, beside = (statistics.median(column) for column in zip(*pairs, strict=True))
    ratio = statistics.median(second / first for first, second in pairs)
    print(f"{load:<9} p99 {alone:5.1f} ms alone, {beside:5.1f} ms beside the greedy user: x {ratio:.2f}", flush=True)


async def measure(servers: str, arguments: argparse.Namespace) -> None:
    async with corgi.connect(servers, user="admin", password="pw") as admin:
        for name, quota in (("quiet", 0), ("greedy", arguments.bytes_per_s)):
            await admin.topics.create(name, partitions=PARTITIONS)
            await admin.users.add(name, password="pw", publish=name, bytes_per_s=quota)
    async with corgi.connect(servers, user="quiet", password="pw") as mq:
        await p99_ms(mq, 1.0)
        for load in arguments.loads:
            await compare(mq, servers, load, arguments.rounds, arguments.seconds)


class SecureCluster(LocalCluster):
    """Starts open, because its startup checks do not log in, and then restarts with a required login."""

    def require_login(self) -> None:
        password = self.options.folder / "password"
        password.write_text("pw")
        settings = {"authentication": "required", "first_admin": "admin", "first_admin_password_file": str(password)}
        lines = "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
        for node in self.nodes:
            self.kill(node.node)
            node.config.write_text(lines + node.config.read_text())
            self.start_nodes([node])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--bytes-per-s", type=int, default=MIB, help="the greedy user's quota; 0 for none")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4.0, help="of each measurement")
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="corgi-greedy-") as folder,
        SecureCluster(LocalOptions(Path(folder))) as cluster,
    ):
        cluster.require_login()
        asyncio.run(measure(cluster.native, arguments))


if __name__ == "__main__":
    main()
