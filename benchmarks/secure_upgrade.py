"""Under load: a rolling upgrade from an older release, then the migration to TLS, then authentication.

    python benchmarks/secure_upgrade.py corgi_mq-0.2.0-py3-none-any.whl

The argument is the old release's wheel, or the folder that contains its ``corgi`` package. One client publishes
numbers, one at a time. Each step prints the longest wait of a publish. From the step that requires TLS on,
the client is a user with minimal roles, who also consumes. At the end, every number must be stored once, and handled.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import corgi
from corgi.base import levels
from corgi.bench.tls import TlsCluster
from corgi.server.local import LocalOptions
from corgi.server.local_node import close_pipes

TOPIC = "numbers"
PAUSE_S = 0.002
STEP_S = 120.0
PASSWORD = "for the benchmark"


class MigratingCluster(TlsCluster):
    """Starts without TLS, and restarts its nodes with other settings."""

    def ports_known(self) -> None:
        """Issue no certificates yet."""

    def restart(self, number: int, configuration: str) -> None:
        """Stop a node gracefully, and start it with this release."""
        node = self.node(number)
        assert node.process is not None
        node.process.terminate()
        node.process.wait()
        close_pipes(node.process)
        self.options = replace(self.options, configuration=configuration, environment=None)
        self._write_files()
        self.start_nodes([node])


class Load:
    """Publishes consecutive numbers during each step."""

    def __init__(self) -> None:
        self.count = 0
        self.handled: set[int] = set()

    async def handle(self, message: corgi.Delivered[bytes]) -> None:
        self.handled.add(int(message.value or b""))

    async def during(self, mq: corgi.Corgi, name: str, step: Callable[[], Awaitable[None]]) -> None:
        task, longest_s, first = asyncio.ensure_future(asyncio.wait_for(step(), STEP_S)), 0.0, self.count
        while not task.done():
            began = time.perf_counter()
            await mq.publish(TOPIC, b"%d" % self.count)
            longest_s = max(longest_s, time.perf_counter() - began)
            self.count += 1
            await asyncio.sleep(PAUSE_S)
        await task
        print(f"{name:<28} {self.count - first:>6} messages, longest wait {longest_s * 1000:5.0f} ms", flush=True)

    async def verify(self, mq: corgi.Corgi, worker: asyncio.Future[object]) -> None:
        last = await mq.publish(TOPIC, b"%d" % self.count)
        async with asyncio.timeout(STEP_S), mq.subscribe(TOPIC, start="earliest") as messages:
            found = [int((await anext(aiter(messages))).value) for _ in range(last.offset + 1)]
        if found != list(range(self.count + 1)):
            raise SystemExit("messages were lost, duplicated or reordered")
        async with asyncio.timeout(STEP_S):
            while len(self.handled) < len(found):
                if (await asyncio.wait([worker], timeout=0.1))[0]:
                    raise SystemExit(f"the consumer has stopped: {worker.exception()}")
        worker.cancel()
        await asyncio.wait([worker])
        print(f"all {len(found)} messages are stored once, in order, and were handled")


async def roll(cluster: MigratingCluster, mq: corgi.Corgi, configuration: str) -> None:
    for node in cluster.nodes:
        await asyncio.to_thread(cluster.restart, node.node, configuration)
        await until_linked(mq, len(cluster.nodes))


async def until_linked(mq: corgi.Corgi, nodes: int, level: int = 0) -> None:
    """Wait until all nodes answer, vote, see each other and have reached the feature level."""
    while True:
        await asyncio.sleep(0.5)
        replies = await mq.status()
        ready = [
            r.voting and all(peer[1] for peer in r.peers) and r.counters["feature_level"] >= level for r in replies
        ]
        if sum(ready) == nodes:
            return


async def raise_level(mq: corgi.Corgi, nodes: int) -> None:
    await mq.raise_level()
    await until_linked(mq, nodes, levels.NEWEST)


async def migrate(cluster: MigratingCluster) -> None:
    load, files = Load(), cluster.certify()
    async with corgi.connect(cluster.native) as mq:
        await mq.topics.create(TOPIC, partitions=1)
        print("starting from", *{reply.software for reply in await mq.status()})
        await load.during(mq, "upgrade", partial(roll, cluster, mq, ""))
        await load.during(mq, "raise the feature level", partial(raise_level, mq, len(cluster.nodes)))
        for line in ('tls_mode = "allow"', 'tls_mode = "prefer"'):
            await load.during(mq, line, partial(roll, cluster, mq, files + line))
    async with corgi.connect(profile=cluster.options.folder / "pki" / "admin") as admin:
        await admin.users.add("admin", admin=True)
        await admin.users.add("app", password=PASSWORD, publish=TOPIC, consume=TOPIC)
    async with (
        corgi.connect(profile=cluster.options.folder / "pki" / "admin") as admin,
        corgi.connect(cluster.url, user="app", password=PASSWORD) as app,
    ):
        await app.topics.describe(TOPIC)
        worker = asyncio.ensure_future(app.run(load.handle, TOPIC, group="app", start="earliest"))
        for line in ('tls_mode = "require"', 'authentication = "audit"', 'authentication = "required"'):
            await load.during(app, line, partial(roll, cluster, admin, files + line))
            if denials := await admin.users.denials():
                raise SystemExit(f"the user's roles are not enough: {denials}")
        await load.verify(app, worker)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path, help="the wheel or source folder of the old release")
    old = parser.parse_args().old.resolve()
    if not old.exists():
        parser.error(f"{old} does not exist")
    with tempfile.TemporaryDirectory(prefix="corgi-upgrade-") as folder:
        options = LocalOptions(Path(folder), environment={**os.environ, "PYTHONPATH": str(old)})
        with MigratingCluster(options) as cluster:
            asyncio.run(migrate(cluster))


if __name__ == "__main__":
    main()
