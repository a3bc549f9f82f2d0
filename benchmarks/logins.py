"""Logins with an identity provider's tokens, compared with passwords.

    python benchmarks/logins.py [--workers 2000]

First all workers connect to three nodes at once, each with a token for a subject of its own, and then with a password.
Then one client of each kind publishes single messages and runs them as jobs, in alternating rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from benchmarks.brokers.report import aligned
from benchmarks.greedy_user import SecureCluster
from benchmarks.releases import cpu_s

import corgi
from corgi.runtime.platform import raise_file_limit
from corgi.server.local import LocalCluster, LocalOptions
from identity_provider import IdentityProvider

NODES = 3
PATIENCE_S = 300.0

WORKERS = """
import asyncio, gc, json, logging, sys, uvloop, corgi

logging.disable(logging.ERROR)
gc.disable()

async def handle(job):
    pass

async def worker(login):
    mq = await corgi.connect(sys.argv[1], connect_timeout="300s", **login)
    await mq.run(handle, "jobs", group="workers", concurrency=1)

async def main():
    await asyncio.gather(*map(worker, json.load(sys.stdin)))

uvloop.run(main())
"""


async def counter(admin: corgi.Corgi, name: str) -> list[float]:
    return [node.counters.get(name, 0) for node in await admin.status()]


async def leadership_changes(admin: corgi.Corgi) -> int:
    return sum(group.leadership_changes for node in await admin.status() for group in node.groups)


async def wait_for_workers(admin: corgi.Corgi, count: int) -> None:
    """Wait until exactly this many workers are attached to each partition."""
    async with asyncio.timeout(PATIENCE_S):
        while sum(await counter(admin, "queue_workers")) != NODES * count:  # noqa: ASYNC110 - other processes
            await asyncio.sleep(0.25)


async def log_in_at_once(cluster: LocalCluster, admin: corgi.Corgi, logins: list[dict[str, str]]) -> dict[str, str]:
    changes = await leadership_changes(admin)
    counted = sum(await counter(admin, "logins"))
    used_s = cpu_s(cluster)
    began = time.monotonic()
    command = [sys.executable, "-c", WORKERS, cluster.native]
    with subprocess.Popen(command, stdin=subprocess.PIPE, text=True) as workers:  # noqa: ASYNC220 - nothing else runs
        try:
            assert workers.stdin is not None
            json.dump(logins, workers.stdin)
            workers.stdin.close()
            await wait_for_workers(admin, len(logins))
            figures = {
                "seconds until all work": f"{time.monotonic() - began:.1f}",
                "logins": f"{sum(await counter(admin, 'logins')) - counted:.0f}",
                "nodes, CPU seconds": f"{cpu_s(cluster) - used_s:.1f}",
                "changes of leader": str(await leadership_changes(admin) - changes),
                "longest lag so far, ms": f"{max(await counter(admin, 'loop_lag_max_ms')):.0f}",
            }
        finally:
            workers.kill()
    await wait_for_workers(admin, 0)
    return figures


async def job_cost_us(cluster: LocalCluster, login: dict[str, str], count: int) -> float:
    """Return the nodes' CPU time for a message that is published alone and then run."""
    handled: asyncio.Queue[object] = asyncio.Queue()
    stop = asyncio.Event()

    async def run_jobs(jobs: int) -> None:
        for _ in range(jobs):
            await mq.publish("single", b"job", key="key")
            await handled.get()

    async with corgi.connect(cluster.native, **login) as mq:
        worker = asyncio.create_task(mq.run(handled.put, "single", group="workers", stop=stop))
        await run_jobs(count // 10)
        used_s = cpu_s(cluster)
        await run_jobs(count)
        used_s = cpu_s(cluster) - used_s
        stop.set()
        await worker
    return used_s / count * 1e6


async def measure(cluster: LocalCluster, provider: IdentityProvider, options: argparse.Namespace) -> None:
    password = {"user": "worker", "password": "pw"}
    tokens = [{"token": provider.token(f"worker-{number}", "workers")} for number in range(options.workers)]
    async with corgi.connect(cluster.native, user="admin", password="pw") as admin:
        await admin.topics.create("jobs", partitions=NODES, queues=True)
        await admin.topics.create("single", partitions=1, queues=True)
        roles = {"publish": "single", "consume": ["jobs", "single"], "groups": "workers"}
        await admin.users.add("worker", password="pw", **roles)
        await admin.users.add("oidc:corp:group:workers", **roles)
        costs = [
            [await job_cost_us(cluster, login, options.jobs) for login in (tokens[0], password)]
            for _ in range(options.rounds)
        ]
        by_token = await log_in_at_once(cluster, admin, tokens)
        by_password = await log_in_at_once(cluster, admin, [password] * options.workers)
    rows = [["", "token", "password"], *([title, by_token[title], by_password[title]] for title in by_token)]
    rows.append(["nodes, µs per job", *(f"{statistics.median(column):.0f}" for column in zip(*costs, strict=True))])
    rows.append(["median ratio of the rounds", f"{statistics.median(one / other for one, other in costs):.2f}", "1"])
    print(aligned(rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=2_000)
    parser.add_argument("--jobs", type=int, default=1_000, help="in each round")
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    raise_file_limit()
    with tempfile.TemporaryDirectory(prefix="corgi-logins-") as folder, IdentityProvider() as provider:
        provider.lifetime_s = 3_600
        with SecureCluster(LocalOptions(Path(folder), NODES, configuration=provider.configuration())) as cluster:
            cluster.require_login()
            asyncio.run(measure(cluster, provider, options))


if __name__ == "__main__":
    main()
