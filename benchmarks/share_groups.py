"""Throughput of a share consumer of Kafka's Java client, which receives one message per queue at a time.

    make clients
    python benchmarks/share_groups.py --keys 50 --messages 20000
    python benchmarks/share_groups.py --keys 1 --messages 1500 --old corgi_mq-0.2.0-py3-none-any.whl

Three nodes and the consumer share this machine. The topic has queues and one partition. With --old, three nodes of
that release run too, and the two clusters take turns. CPU time is that of a cluster's nodes together.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.releases import Figures, compare, cpu_s, unpacked

from corgi.bench.target import fresh_topic
from corgi.client.corgi import connect
from corgi.server.local import LocalCluster, LocalOptions

HERE = Path(__file__).parent
LIBRARIES = HERE.parent / ".clients" / "java" / "lib" / "*"
COMMAND = ("java", "-XX:+UseSerialGC", "-cp", str(LIBRARIES), str(HERE / "ShareRate.java"))
TIMEOUT_S = 120


async def consume(cluster: LocalCluster, keys: int, messages: int) -> Figures:
    topic = fresh_topic()
    async with connect(cluster.native) as mq:
        await mq.topics.create(topic, partitions=1, queues=True)
        sent = [(b"k%d" % (number % keys), b"%d" % number) for number in range(messages)]
        (await mq.publish_many(topic, sent)).raise_first()
    before, command = cpu_s(cluster), [*COMMAND, cluster.kafka, topic, str(messages)]
    output = await asyncio.to_thread(subprocess.check_output, command, timeout=TIMEOUT_S)
    return {"messages/s": float(output.split()[-2]), "CPU per message, ms": (cpu_s(cluster) - before) / messages * 1000}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=50)
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--old", type=Path, help="the wheel or source folder of a release to compare with")
    parser.add_argument("--rounds", type=int, default=3, help="of the comparison")
    options = parser.parse_args()
    if options.old is not None and not options.old.exists():
        parser.error(f"{options.old} does not exist")
    measure = partial(consume, keys=options.keys, messages=options.messages)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-shares-")))
        new = stack.enter_context(LocalCluster(LocalOptions(folder / "new", kafka_port=0)))
        if options.old is None:
            for name, figure in asyncio.run(measure(new)).items():
                print(f"{name}: {figure:.2f}")
            return
        environment = {**os.environ, "PYTHONPATH": str(unpacked(options.old.resolve(), folder / "release"))}
        old = stack.enter_context(LocalCluster(LocalOptions(folder / "old", kafka_port=0, environment=environment)))
        print(f"{'':<30} {'old':>8} {'new':>8}   new / old")
        compare(old, new, measure, options.rounds)


if __name__ == "__main__":
    main()
