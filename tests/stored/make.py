"""Generator of a release's stored data, which ``test_stored_data.py`` opens.

Run ``python tests/stored/make.py FILE.tar.xz`` with the Python that has the release installed. Run it once, before the
release. Never regenerate the data of a past release.
"""

import asyncio
import subprocess
import sys
import tempfile
from pathlib import Path

import corgi

MESSAGES = 300
KEYS = 7
DONE = 120  # messages that the group "worker" has handled
SEGMENTS = 3  # enough for snapshots, so that the scan starts after the first segment


async def fill(mq: corgi.Corgi) -> None:
    """Store one example of every kind of persistent state."""
    await mq.topics.create("numbers", partitions=3)
    await mq.topics.create("doubled", partitions=3, colocate_with="numbers")
    await mq.topics.create("newest", partitions=1, cleanup="compact")
    await mq.topics.create("fast", partitions=1, durability="memory")
    await mq.topics.create("filler", partitions=1, max_batch_bytes=8 * 2**20)
    numbers = [(f"k{n % KEYS}", b"%d" % n) for n in range(MESSAGES)]
    (await mq.publish_many("numbers", numbers[:DONE])).raise_first()
    for number in range(20):
        await mq.publish("newest", b"%d" % number, key=f"k{number % 4}")
        await mq.publish("fast", b"%d" % number, headers={"number": b"%d" % number})
    seen, stop = 0, asyncio.Event()

    async def double(message: corgi.Message) -> list[tuple[str, bytes, bytes]]:
        nonlocal seen
        seen += 1
        if seen >= DONE:
            stop.set()
        return [("doubled", b"%d" % (2 * int(message.value)), message.key)]

    await mq.run(double, "numbers", group="worker", semantics="exactly_once", start="earliest", stop=stop)
    (await mq.publish_many("numbers", numbers[DONE:])).raise_first()
    async with mq.atomic() as tx:
        tx.publish("numbers", b"together", key="a")
        tx.publish("newest", b"together", key="a")
    for _ in range(SEGMENTS * 64 // 4 + 4):
        await mq.publish("filler", bytes(4 * 2**20))  # zeros compress to almost nothing in the archive
    await mq.topics.delete("filler")


async def make(folder: Path) -> None:
    async with corgi.embedded(folder, publish_timeout="60s") as mq:
        await fill(mq)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(make(Path(folder) / "node"))
        pack = ["tar", "--sparse", "--hole-detection=raw", "--owner=0", "--group=0", "--xz"]
        subprocess.run([*pack, "-cf", sys.argv[1], "-C", folder, "node"], check=True)
