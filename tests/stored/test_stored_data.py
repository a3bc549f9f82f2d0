"""Compatibility with data folders of earlier releases: they open intact and keep working. See ``make.py``."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest

import corgi
from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.server.local import IDENTITY_FILE
from process_cluster import ProcessCluster
from stored.make import DONE, KEYS, MESSAGES

pytestmark = pytest.mark.long

HERE = Path(__file__).resolve().parent


async def everything(mq: corgi.Corgi, topic: str) -> dict[str, list[bytes]]:
    """Return the values in a topic, grouped by key and in order."""
    found = defaultdict(list)
    async for message in mq.replay(topic):
        found[(message.key or b"").decode()].append(message.value)
    return dict(found)


@pytest.fixture(params=sorted(HERE.glob("*.tar.xz")), ids=lambda archive: archive.name.removesuffix(".tar.xz"))
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Unpack and return a node's data folder as a release left it."""
    subprocess.run(["tar", "-xf", str(request.param), "-C", str(tmp_path)], check=True)
    return tmp_path / "node"


async def test_released_data_folder_opens_and_continues(folder: Path) -> None:
    numbers = {f"k{k}": [b"%d" % n for n in range(k, MESSAGES, KEYS)] for k in range(KEYS)}
    async with corgi.embedded(folder) as mq:
        assert await everything(mq, "numbers") == {**numbers, "a": [b"together"]}
        newest = await everything(mq, "newest")
        assert {key: values[-1] for key, values in newest.items()} == {
            **{f"k{n % 4}": b"%d" % n for n in range(16, 20)},
            "a": b"together",
        }
        assert [(m.value, m.headers) async for m in mq.replay("fast")] == [
            (b"%d" % n, (("number", b"%d" % n),)) for n in range(20)
        ]
        assert [topic.name for topic in await mq.topics.list()] == ["doubled", "fast", "newest", "numbers"]
        before = await everything(mq, "doubled")
        assert sum(map(len, before.values())) == DONE
        told = (await mq.status())[0].counters
        assert told["feature_level"] == levels.FIRST, "the node can still be downgraded"
        assert await mq.raise_level() == levels.NEWEST

    async with corgi.embedded(folder) as mq:
        left, stop = MESSAGES + 1 - DONE, asyncio.Event()

        async def double(message: corgi.Message) -> list[tuple[str, bytes, bytes | None]]:
            nonlocal left
            left -= 1
            if not left:
                stop.set()
            value = message.value if message.value == b"together" else b"%d" % (2 * int(message.value))
            return [("doubled", value, message.key)]

        await mq.run(double, "numbers", group="worker", semantics="exactly_once", stop=stop)
        doubled = {key: [b"%d" % (2 * int(value)) for value in values] for key, values in numbers.items()}
        assert await everything(mq, "doubled") == {**doubled, "a": [b"together"]}
        receipt = await mq.publish("newest", b"new", key="k1")
        assert receipt.offset > 20


async def test_released_cluster_grows_and_loses_its_first_node(folder: Path) -> None:
    async def state(mq: corgi.Corgi) -> object:
        topics = {topic.name: await everything(mq, topic.name) for topic in await mq.topics.list()}
        return topics, (await mq.groups.describe("worker")).lag

    cluster = local_cluster_of(folder)
    try:
        await asyncio.to_thread(cluster.start)
        async with corgi.connect(cluster.native) as mq:
            before = await state(mq)
            with pytest.raises(CorgiError, match="feature level"):
                await mq.nodes.invite()
            await mq.raise_level()
        await asyncio.to_thread(cluster.grow, 2)
        await asyncio.to_thread(cluster.shrink, 1, force=True)
        async with corgi.connect(cluster.native) as mq:
            assert [one.node for one in await mq.nodes.list()] == [2, 3]
            assert await state(mq) == before
            assert (await mq.publish("newest", b"new", key="k1")).offset > 20
    finally:
        cluster.stop(grace_s=0.0)


def local_cluster_of(folder: Path) -> ProcessCluster:
    told = json.loads((folder / "node.json").read_text())
    held = {"cluster": told["cluster"], "nodes": 1, "groups": told["groups"], "made": True}
    (folder.parent / IDENTITY_FILE).write_text(json.dumps(held))
    folder.rename(folder.with_name("node-1"))
    return ProcessCluster(folder.parent, nodes=1, groups=told["groups"])
