"""Time the console's pages on a cluster with many topics, queues and dead letters.

Prints, per page, the first response, the time until the page is complete, and the median and maximum of later
responses. "cpu" is the mean CPU time of the gateway and the nodes during a later response, including their background
work. The exit code is 1 if any response exceeds the target.
"""

import argparse
import asyncio
import json
import os
import re
import statistics
import subprocess
import sys
import time
from pathlib import Path

import httpx

import corgi

TARGET_MS = 300
PAGES = (
    "/",
    "/topics",
    "/topics?sort=stored",
    "/topic?name=inbox",
    "/topic?name=inbox&text=no-such-text",
    "/topic?name=inbox&key=user-7",
    "/message?topic=inbox&partition=0&offset=0",
    "/groups",
    "/group?name=push",
    "/queues",
    "/queues?topic=inbox&group=push",
    "/queue?topic=inbox&group=push&key=user-7",
    "/dead-letters",
    "/dead-letters/error?topic=inbox&group=push&error=ERROR",
    "/dead-letters/resolve?topic=inbox&group=push&action=retry",
    "/scheduled",
    "/cluster",
    "/node?id=1",
    "/access",
)


async def fill(servers: str, topics: int, queues: int, letters: int) -> None:
    async with corgi.connect(servers, request_timeout="60s", publish_timeout="120s") as mq:
        for first in range(0, topics, 100):
            names = [f"topic-{n}" for n in range(first, min(first + 100, topics))]
            await asyncio.gather(*[mq.topics.create(name, timeout="120s") for name in names])
        await mq.topics.create("inbox", partitions=4, queues=True)
        await mq.topics.create("inbox.dead.push", partitions=4, colocate_with="inbox")
        await mq.publish_many("inbox", ((f"user-{n}", b'{"text": "hello"}') for n in range(queues)))
        async with mq.queue("inbox", "user-0", group="push") as reader:
            (await anext(reader)).ack()
        errors = ((("corgi-error", b"Error%d: order %d failed" % (n % 7, n)),) for n in range(letters))
        await mq.publish_many("inbox.dead.push", (corgi.Message(value=b"{}", headers=one) for one in errors))


def cpu_ms(pids: list[int]) -> float:
    stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) * 1000 / os.sysconf("SC_CLK_TCK")


async def measure(console: str, pids: list[int], repeats: int) -> bool:
    met = True
    async with httpx.AsyncClient(base_url=console, timeout=60, trust_env=False) as http:

        async def load(path: str) -> tuple[float, bool]:
            started = time.perf_counter()
            response = (await http.get(path)).raise_for_status()
            return (time.perf_counter() - started) * 1000, "data-loading" not in response.text

        await http.get("/livez")  # corgi dev imports the gateway on the first connection
        print(f"{'page':45} {'first':>8} {'complete':>9} {'median':>8} {'max':>8} {'cpu':>8}  (ms)")
        for path in PAGES:
            if "ERROR" in path:
                error = re.findall(r"error=(\w+)", (await http.get("/dead-letters")).text)[0]
                path = path.replace("ERROR", error)
            started = time.perf_counter()
            first_ms, complete = await load(path)
            while not complete and time.perf_counter() - started < 60:
                await asyncio.sleep(0.2)
                _, complete = await load(path)
            complete_ms = (time.perf_counter() - started) * 1000
            later, used_ms = [], 0.0
            for _ in range(repeats):
                await asyncio.sleep(0.3)
                before_ms = cpu_ms(pids)
                later.append((await load(path))[0])
                used_ms += cpu_ms(pids) - before_ms
            median = statistics.median(later)
            met &= complete and max(first_ms, *later) < TARGET_MS
            times = f"{first_ms:8.0f} {complete_ms:9.0f} {median:8.0f} {max(later):8.0f} {used_ms / repeats:8.0f}"
            print(f"{path:45.45} {times}", flush=True)
    return met


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (
        ("nodes", 1),
        ("topics", 10_000),
        ("queues", 1_000_000),
        ("letters", 100_000),
        ("repeats", 9),
    ):
        parser.add_argument(f"--{name}", type=int, default=default)
    given = parser.parse_args()
    command = [sys.executable, "-m", "corgi", "dev", "--port", "0", "--nodes", str(given.nodes), "--output", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            cluster = json.loads(process.stdout.readline())
            started = time.perf_counter()
            asyncio.run(fill(cluster["native"], given.topics, given.queues, given.letters))
            print(f"filled the cluster in {time.perf_counter() - started:.0f} s", flush=True)
            pids = [process.pid, *[node["pid"] for node in cluster["nodes"]]]
            return int(not asyncio.run(measure(cluster["console"], pids, given.repeats)))
        finally:
            process.terminate()


if __name__ == "__main__":
    sys.exit(main())
