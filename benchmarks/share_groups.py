"""Throughput of a share consumer of Kafka's Java client, which receives one message per queue at a time.

    make clients
    python benchmarks/share_groups.py --keys 50 --messages 20000

Three nodes and the consumer share this machine. The topic has queues and one partition.
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import tempfile
from pathlib import Path

from corgi.client.corgi import connect
from corgi.server.local import LocalCluster, LocalOptions

HERE = Path(__file__).parent
LIBRARIES = HERE.parent / ".clients" / "java" / "lib" / "*"
TOPIC = "inbox"


async def fill(servers: str, keys: int, messages: int) -> None:
    async with connect(servers) as mq:
        await mq.topics.create(TOPIC, partitions=1, queues=True)
        sent = [(b"k%d" % (number % keys), b"%d" % number) for number in range(messages)]
        (await mq.publish_many(TOPIC, sent)).raise_first()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=50)
    parser.add_argument("--messages", type=int, default=20_000)
    words = parser.parse_args()
    command = ["java", "-XX:+UseSerialGC", "-cp", str(LIBRARIES), str(HERE / "ShareRate.java")]
    with (
        tempfile.TemporaryDirectory(prefix="corgi-shares-") as folder,
        LocalCluster(LocalOptions(Path(folder), kafka_port=0)) as cluster,
    ):
        asyncio.run(fill(cluster.native, words.keys, words.messages))
        subprocess.run([*command, cluster.kafka, TOPIC, str(words.messages)], check=True, timeout=120)


if __name__ == "__main__":
    main()
