"""Throughput of a share consumer of Kafka's Java client, which receives one message per queue at a time.

    make clients
    python benchmarks/share_groups.py --keys 50 --messages 2000
    python benchmarks/share_groups.py --keys 1 --old corgi_mq-0.2.0-py3-none-any.whl
    python benchmarks/share_groups.py --keys 1 --key-concurrency 10

Three nodes and the consumer share this machine. The topic has queues and one partition. With --old, three nodes of
that release run too, and the two clusters take short turns in one JVM. CPU time is that of a cluster's nodes together.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.releases import RETURN_S, Figures, compare, cpu_s, medians_table, unpacked

from corgi.client.corgi import connect
from corgi.server.local import LocalCluster, LocalOptions

HERE = Path(__file__).parent
LIBRARIES = HERE.parent / ".clients" / "java" / "lib"
TOPIC = "shared"
COMMAND = ("java", "-XX:+UseSerialGC", "-cp", str(LIBRARIES / "*"), str(HERE / "ShareRate.java"), TOPIC)
WARM_UP_ROUNDS = 20  # for the JVM
RESPONSE_MAX = 500  # the client's limit on messages per response, by which a round may overshoot
TIMEOUT_S = 120


async def fill(cluster: LocalCluster, options: argparse.Namespace) -> None:
    """Create the topic, with enough messages for all rounds."""
    per_round = options.messages + min(options.keys * options.key_concurrency, RESPONSE_MAX)
    numbers = range(per_round * (WARM_UP_ROUNDS + options.rounds))
    async with connect(cluster.native) as mq:
        await mq.topics.create(TOPIC, partitions=1, queues=True)
        if options.key_concurrency > 1:
            await mq.queues.configure(TOPIC, group=TOPIC, key_concurrency=options.key_concurrency)
        (await mq.publish_many(TOPIC, [(b"k%d" % (n % options.keys), b"%d" % n) for n in numbers])).raise_first()


@contextmanager
def consumer() -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


async def consume(java: subprocess.Popen[str], messages: int, cluster: LocalCluster) -> Figures:
    assert java.stdin is not None
    assert java.stdout is not None
    before = cpu_s(cluster)
    print(cluster.kafka, messages, file=java.stdin, flush=True)
    try:
        answer = await asyncio.wait_for(asyncio.to_thread(java.stdout.readline), TIMEOUT_S)
    except TimeoutError:
        java.kill()
        answer = ""
    taken, seconds = map(float, (answer or sys.exit("the Java consumer failed or timed out")).split())
    return {"messages/s": taken / seconds, "CPU per message, ms": (cpu_s(cluster) - before) / taken * 1000}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=50)
    parser.add_argument("--messages", type=int, default=150, help="per round")
    parser.add_argument("--rounds", type=int, default=24)
    parser.add_argument("--key-concurrency", type=int, default=1, help="messages of one key that may be in flight")
    parser.add_argument("--old", type=Path, help="the wheel or source folder of a release to compare with")
    options = parser.parse_args()
    if options.old is not None and not options.old.exists():
        parser.error(f"{options.old} does not exist")
    if options.old is not None and options.key_concurrency > 1:
        parser.error("--key-concurrency cannot be combined with --old")
    if not LIBRARIES.is_dir():
        parser.error("Kafka's Java client is missing; run `make clients`")
    return options


def main() -> None:
    options = arguments()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-shares-")))
        clusters = [stack.enter_context(LocalCluster(LocalOptions(folder / "new", kafka_port=0)))]
        if options.old is not None:
            environment = {**os.environ, "PYTHONPATH": str(unpacked(options.old.resolve(), folder / "release"))}
            old = LocalCluster(LocalOptions(folder / "old", kafka_port=0, environment=environment))
            clusters.insert(0, stack.enter_context(old))
        time.sleep(RETURN_S)
        for cluster in clusters:
            asyncio.run(fill(cluster, options))
        measure = partial(consume, stack.enter_context(consumer()), options.messages)
        for cluster in clusters * WARM_UP_ROUNDS:
            asyncio.run(measure(cluster))
        if options.old is not None:
            print(f"{'':<30} {'old':>8} {'new':>8}   new / old")
            compare(*clusters, measure, options.rounds)
            return
        print(medians_table(clusters[0], [measure], options.rounds))


if __name__ == "__main__":
    main()
