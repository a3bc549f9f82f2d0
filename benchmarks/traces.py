"""The throughput cost of client names and trace headers. For the latency of traces, run ``corgi bench traces``.

Clients take turns on one cluster in random order, so that other load affects all alike. Each publishes messages to a
topic with queues, and then handles them. Apart from the names, the records that traces use are written anyway.

- off: clients have no name
- as shipped: producers and consumers have a name
- full detail: each message also has a `traceparent`

Ratios are medians over the rounds, with the interquartile range in brackets.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import NamedTuple

import corgi
from corgi.bench.values import make_values
from corgi.server.local import LocalCluster, LocalOptions

SIZE = 1024
KEYS = 10_000
PARTITIONS = 8
PARENT = ("traceparent", b"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01")
LIMIT_S = 300.0


class Detail(NamedTuple):
    """One variant of the benchmark."""

    name: str
    named: bool = True
    headers: tuple[tuple[str, bytes], ...] = ()


DETAILS = (Detail("off", named=False), Detail("as shipped"), Detail("full detail", headers=(PARENT,)))


class Figures(NamedTuple):
    """Messages per second, and CPU microseconds per message for the nodes and the client together."""

    published_per_s: float
    handled_per_s: float
    publishing_us: float
    handling_us: float


def processor_us(processes: list[int]) -> float:
    """Return the CPU time of all threads, at a finer resolution than clock ticks."""
    threads = [thread for process in processes for thread in Path(f"/proc/{process}/task").iterdir()]
    return sum([int((thread / "schedstat").read_text(encoding="ascii").split()[0]) for thread in threads]) / 1000


async def turn(cluster: LocalCluster, detail: Detail, messages: int) -> Figures:
    """Publish and handle ``messages`` with a new client."""
    processes = [os.getpid(), *[node.pid for node in cluster.nodes]]
    async with corgi.connect(cluster.native) as mq:
        if not detail.named:
            shell = mq._shell
            shell.process_name = shell.core.name = ""
        topic = f"traced-{time.time_ns()}"
        await mq.topics.create(topic, partitions=PARTITIONS, queues=True)
        await mq.publish(topic, b"", key="first")  # initialises the producer and stores its name
        values = make_values(messages, SIZE)
        items = [
            corgi.Message(key=b"%d" % (number % KEYS), value=value, headers=detail.headers)
            for number, value in enumerate(values)
        ]
        began, idle = time.perf_counter(), processor_us(processes)
        (await mq.publish_many(topic, items)).raise_first()
        published, publishing = time.perf_counter(), processor_us(processes)
        left, stop = 1 + messages, asyncio.Event()

        async def handle(_: corgi.Delivered[bytes]) -> None:
            nonlocal left
            left -= 1
            if not left:
                stop.set()

        async with asyncio.timeout(LIMIT_S):
            await mq.run(handle, topic, group="bench", concurrency=500, stop=stop)
        handled, handling = time.perf_counter(), processor_us(processes)
        await mq.topics.delete(topic)
    return Figures(
        messages / (published - began),
        messages / (handled - published),
        (publishing - idle) / messages,
        (handling - publishing) / messages,
    )


def cost(options: argparse.Namespace) -> None:
    """Run the rounds and print the ratios. The first round warms up and is not counted."""
    rounds = []
    with (
        tempfile.TemporaryDirectory(prefix="corgi-traces-") as folder,
        LocalCluster(LocalOptions(Path(folder))) as cluster,
    ):
        for _ in range(options.rounds + 1):
            order = random.sample(DETAILS, len(DETAILS))
            found = {detail: asyncio.run(turn(cluster, detail, options.messages)) for detail in order}
            rounds.append([found[detail] for detail in DETAILS])
    for at, detail in enumerate(DETAILS):
        for what in Figures._fields:
            figures = [getattr(one[at], what) for one in rounds[1:]]
            ratios = sorted([getattr(one[at], what) / getattr(one[0], what) for one in rounds[1:]])
            low, high = ratios[len(ratios) // 4], ratios[-1 - len(ratios) // 4]
            ratio = f"× {median(ratios):.3f} ({low:.2f} to {high:.2f})"
            print(f"{detail.name:12} {what:16} {median(figures):10,.0f}  {ratio}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--rounds", type=int, default=60, help="many short rounds give steadier ratios than a few long ones"
    )
    parser.add_argument("--messages", type=int, default=5_000, help="per client and round")
    cost(parser.parse_args())


if __name__ == "__main__":
    main()
