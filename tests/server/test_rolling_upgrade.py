"""Clusters of earlier releases are upgraded: node by node under load from 0.11.0 on, and in two other ways before."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from release_sources import OUTDATED, RELEASES, SUPPORTED, run_program, source_of

import corgi
from corgi.base import levels
from corgi.client.admin.health import survey
from corgi.client.corgi import Corgi
from corgi.client.messages import Message
from corgi.server.local_node import LocalNode
from effort import CAMPAIGN
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.integration("git-history")]

HERE = Path(__file__).resolve().parent.parent
KEYS = 16
ROUND_S = 0.04  # pause between rounds of one message per key


class MixedCluster(ProcessCluster):
    """A cluster in which ``old`` determines the release that each node runs."""

    def __init__(self, folder: Path, source: Path) -> None:
        environment = {**os.environ, "PYTHONPATH": str(HERE)}
        super().__init__(folder, nodes=3, groups=3, environment=environment)
        self.source = source
        self.old = {1, 2, 3}

    def program(self, node: LocalNode) -> tuple[str, ...]:
        return ("release_node", str(self.source), "server") if node.node in self.old else super().program(node)

    def launch(self, node: LocalNode, arguments: Sequence[str]) -> subprocess.Popen[str]:
        return super().launch(node, ["--bootstrap-if-empty" if word == "--rejoin" else word for word in arguments])

    def start_outdated(self) -> None:
        """Start without waiting for leaders, since this release's SDK cannot ask for them."""
        with patch("corgi.server.local._wait_until_led"):
            self.start()

    def restart(self) -> None:
        """Stop all nodes, and start them with this release."""
        for node in self.nodes:
            self.stop_node(node.node)
        self.old.clear()
        self.start_nodes(self.nodes)

    def incarnations(self) -> set[str | None]:
        identities = (json.loads((node.folder / "node.json").read_text()) for node in self.nodes)
        return {one["founding"].get("incarnation", {}).get("id") if "founding" in one else "" for one in identities}

    def stop_node(self, number: int) -> None:
        process = self.node(number).process
        assert process is not None
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE_S) == 0
        self.ended()

    def change(self, number: int, *, old: bool, wipe: bool = False) -> None:
        """Stop a node gracefully, and restart it with the other release."""
        self.stop_node(number)
        if wipe:
            shutil.rmtree(self.node(number).folder)
        self.old = self.old | {number} if old else self.old - {number}
        self.start_nodes([self.node(number)])


async def status_when(mq: Corgi, good: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Poll the `corgi status` report until it satisfies ``good``, and return it."""

    last: dict[str, Any] = {}

    async def good_report() -> dict[str, Any] | None:
        last.update(survey(mq.cluster, await mq.topics.nodes(), await mq.status()))
        return dict(last) if good(last) else None

    return await eventually(good_report, lambda: last.get("problems"))


@pytest.mark.parametrize("release", SUPPORTED if CAMPAIGN else SUPPORTED[-1:])
async def test_rolling_upgrade_loses_and_duplicates_nothing(tmp_path: Path, release: str) -> None:
    commit, old_level = RELEASES[release]
    cluster = MixedCluster(tmp_path / "cluster", source_of(commit, tmp_path))
    results: dict[str, list[int]] = defaultdict(list)
    stop = asyncio.Event()

    async def publish(mq: Corgi) -> int:
        number = 0
        while not stop.is_set():
            receipts = [mq.publish_nowait("in", b"%d" % (number + n), key=f"k{n}") for n in range(KEYS)]
            await asyncio.gather(*receipts)
            number += KEYS
            await asyncio.sleep(ROUND_S)
        return number

    async def double(message: Message) -> list[tuple[str, bytes, bytes | None]]:
        return [("out", b"%d" % (2 * int(message.value)), message.key)]

    await asyncio.to_thread(cluster.start)
    try:
        async with corgi.connect(cluster.native) as mq:
            await mq.topics.create("in", partitions=6)
            await mq.topics.create("out", partitions=6, colocate_with="in")
            await status_when(mq, lambda told: told["feature_level"]["level"] == old_level)
            publishing = asyncio.create_task(publish(mq))
            working = asyncio.create_task(mq.run(double, "in", group="g", semantics="exactly_once", start="earliest"))
            for number, old in ((1, False), (1, True), (2, False), (3, False), (1, False)):  # node 1 is downgraded once
                wipe = number == 2  # it must find the history of the earlier release
                await asyncio.to_thread(cluster.change, number, old=old, wipe=wipe)
                told = await status_when(mq, lambda told: bool(told["healthy"]))
                assert told["feature_level"]["level"] == old_level
            [incarnation] = cluster.incarnations()
            assert incarnation
            assert await mq.raise_level() == levels.NEWEST
            await status_when(mq, lambda told: told["feature_level"]["level"] == levels.NEWEST)
            stop.set()
            published = await publishing
            async with asyncio.timeout(PATIENCE_S):
                async for message in mq.subscribe("out", start="earliest"):
                    results[(message.key or b"").decode()].append(int(message.value))
                    if sum(map(len, results.values())) == published:
                        break
            working.cancel()
            await asyncio.wait([working])
            assert published > 25 * KEYS
            assert dict(results) == {f"k{n}": [2 * m for m in range(n, published, KEYS)] for n in range(KEYS)}
            told = await status_when(mq, lambda told: bool(told["healthy"]))
            assert [group["differing"] for group in told["groups"]] == [[]] * len(told["groups"])
        if old_level == levels.NEWEST:
            return
        # From now on, the old release refuses the data folder and leaves it unchanged.
        with pytest.raises(corgi.CorgiError) as refused:
            await asyncio.to_thread(cluster.change, 3, old=True)
        assert refused.value.code == "unsupported-version"
        cluster.ended()
        cluster.old.clear()
        await asyncio.to_thread(cluster.start_nodes, [cluster.node(3)])
    finally:
        await asyncio.to_thread(cluster.stop)


async def test_resets_stay_whole_through_the_upgrade(tmp_path: Path) -> None:
    """One reset follows another, while each node is upgraded and while the level is activated."""
    commit, old_level = RELEASES[SUPPORTED[0]]
    cluster = MixedCluster(tmp_path / "cluster", source_of(commit, tmp_path))
    topics = {"events": False, "jobs": True}  # whether each has queues
    partitions = 6
    offsets: list[int] = []
    stop = asyncio.Event()

    async def reset_repeatedly(mq: Corgi) -> None:
        while not stop.is_set():
            offset = len(offsets) % 2
            for topic in topics:
                await mq.groups.reset(topic, topic, offset, timeout=PATIENCE_S)
                units = (await mq.groups.describe(topic, timeout=PATIENCE_S)).units
                assert [unit.checkpoint for unit in units] == [offset] * partitions
            offsets.append(offset)
            await asyncio.sleep(ROUND_S)

    async def await_resets(resetting: asyncio.Task[None]) -> None:
        wanted = len(offsets) + 2

        async def has_continued() -> bool:
            return resetting.done() or len(offsets) >= wanted

        await eventually(has_continued)

    await asyncio.to_thread(cluster.start)
    try:
        async with corgi.connect(cluster.native) as mq:
            await status_when(mq, lambda told: told["feature_level"]["level"] == old_level)
            for topic, queues in topics.items():
                await mq.topics.create(topic, partitions=partitions, queues=queues)
                (await mq.publish_many(topic, [(f"k{n}", b"") for n in range(20 * partitions)])).raise_first()
                await mq.run(lambda _: None, topic, group=topic, start="earliest", until_idle=True)
            resetting = asyncio.create_task(reset_repeatedly(mq))
            for number, old in ((1, False), (2, False), (3, False), (1, True), (1, False)):  # node 1 is downgraded once
                await asyncio.to_thread(cluster.change, number, old=old)
                await status_when(mq, lambda told: bool(told["healthy"]))
                await await_resets(resetting)
            assert await mq.raise_level() == levels.NEWEST
            await status_when(mq, lambda told: told["feature_level"]["level"] == levels.NEWEST)
            await await_resets(resetting)
            stop.set()
            await resetting
            told = await status_when(mq, lambda told: bool(told["healthy"]))
            assert [group["differing"] for group in told["groups"]] == [[]] * len(told["groups"])
    finally:
        await asyncio.to_thread(cluster.stop)


async def test_jobs_and_batches_keep_their_outcomes_through_the_upgrade(tmp_path: Path) -> None:
    """Batches follow each other, and one stays open from the old release until after the activation."""
    commit, old_level = RELEASES[SUPPORTED[0]]
    cluster = MixedCluster(tmp_path / "cluster", source_of(commit, tmp_path))
    states: dict[str, str] = {}
    callbacks: list[bytes] = []
    stop = asyncio.Event()

    async def handle(job: corgi.Delivered[bytes]) -> None:
        if job.value == b"bad":
            job.reject("broken")

    async def submit_batch(mq: Corgi) -> corgi.Batch[bytes]:
        name = b"%d" % len(callbacks)
        callbacks.append(name)
        items = [("a", b"good"), ("b", b"bad"), ("paused", b"cancelled")]
        return await mq.submit_batch("jobs", items, then=Message(topic="done", value=name))

    async def finish(mq: Corgi, batch: corgi.Batch[bytes]) -> None:
        assert await mq.job(batch.jobs[2]).cancel()
        assert (await batch.result(PATIENCE_S)).failed == {1: "dead", 2: "cancelled"}
        states.update(zip(batch.jobs, ("succeeded", "dead", "cancelled"), strict=True))

    async def run_batches(mq: Corgi) -> None:
        while not stop.is_set():
            await finish(mq, await submit_batch(mq))
            await asyncio.sleep(ROUND_S)

    async def end_other_jobs(mq: Corgi, batches: asyncio.Task[None]) -> None:
        acknowledged = await mq.submit("plain", b"")
        await mq.run(handle, "plain", group="workers", results=False, until_idle=True)
        purged = await mq.submit("plain", b"")
        await mq.queues.purge_all("plain", group="workers")
        states.update({acknowledged.id: "no_result", purged.id: "purged"})
        wanted = len(callbacks) + 2

        async def has_continued() -> bool:
            return batches.done() or len(callbacks) >= wanted

        await eventually(has_continued)

    await asyncio.to_thread(cluster.start)
    try:
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:  # stopped-worker-is-awaited
            await status_when(mq, lambda told: told["feature_level"]["level"] == old_level)
            await mq.topics.create("done", partitions=1)
            for topic in ("jobs", "plain"):
                await mq.topics.create(topic, partitions=3, queues=True, keyless=True, results="1h")
            await mq.queues.pause("jobs", group="workers", key="paused")
            drained = asyncio.Event()
            worker = asyncio.create_task(mq.run(handle, "jobs", group="workers", results=True, stop=drained))
            open_batch = await submit_batch(mq)
            batches = asyncio.create_task(run_batches(mq))
            await end_other_jobs(mq, batches)
            for number, old in ((1, False), (2, False), (3, False), (1, True), (1, False)):  # node 1 is downgraded once
                await asyncio.to_thread(cluster.change, number, old=old)
                await status_when(mq, lambda told: bool(told["healthy"]))
                await end_other_jobs(mq, batches)
            assert await mq.raise_level() == levels.NEWEST
            await status_when(mq, lambda told: told["feature_level"]["level"] == levels.NEWEST)
            await end_other_jobs(mq, batches)
            stop.set()
            await batches
            await finish(mq, open_batch)
            drained.set()
            await worker
            statuses = await asyncio.gather(*[mq.job(id_).status() for id_ in states])
            assert [status.state for status in statuses] == list(states.values())
            assert {status.error for status in statuses if status.state == "dead"} == {"Rejected: broken"}
            assert sorted([message.value async for message in mq.replay("done")]) == sorted(callbacks)
            told = await status_when(mq, lambda told: bool(told["healthy"]))
            assert [group["differing"] for group in told["groups"]] == [[]] * len(told["groups"])
    finally:
        await asyncio.to_thread(cluster.stop)


OLD_PUBLISHER = """
import asyncio, sys
import corgi

async def main():
    async with corgi.connect(sys.argv[1], request_timeout=float(sys.argv[2])) as mq:
        await mq.topics.create("t", partitions=3)
        for number in range(6):
            await mq.publish("t", b"%d" % number, partition=number % 3)

asyncio.run(main())
"""


async def publish_with_its_sdk(cluster: MixedCluster) -> None:
    done = await run_program(cluster.source, "-c", OLD_PUBLISHER, cluster.native, str(PATIENCE_S))
    assert done.returncode == 0, done.stderr


async def check_upgraded(cluster: MixedCluster) -> None:
    """Check that the cluster serves its old messages and a new one, at a level that leaves the way back to 0.11.0."""
    async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
        await mq.publish("t", b"6")
        assert sorted([int(message.value) async for message in mq.replay("t")]) == list(range(7))
        report = await status_when(mq, lambda report: bool(report["healthy"]))
        assert report["feature_level"]["level"] == levels.SERVED
        await status_when(mq, lambda _: len(ids := cluster.incarnations()) == 1 and ids != {""})


@pytest.mark.parametrize("release", OUTDATED if CAMPAIGN else ["0.2.0"])
async def test_outdated_cluster_is_refused_until_it_is_stopped_and_started(tmp_path: Path, release: str) -> None:
    """Node 2 is upgraded first, so that it dials one outdated node, and another one dials it."""
    cluster = MixedCluster(tmp_path / "cluster", source_of(RELEASES[release][0], tmp_path))

    def has_logged(node: int, outdated: int) -> bool:
        return f"node {outdated} runs a release before 0.11.0" in cluster.node(node).log.read_text()

    await asyncio.to_thread(cluster.start_outdated)
    try:
        await publish_with_its_sdk(cluster)
        with pytest.raises(corgi.CorgiError, match="upgrade the nodes first"):
            await corgi.connect(cluster.native)
        await asyncio.to_thread(cluster.change, 2, old=False)
        await eventually(lambda: has_logged(2, 1) and has_logged(2, 3) and has_logged(1, 1))
        await asyncio.to_thread(cluster.restart)
        await check_upgraded(cluster)
    finally:
        await asyncio.to_thread(cluster.stop)


@pytest.mark.parametrize("release", ["0.9.0", "0.10.0"] if CAMPAIGN else ["0.10.0"])
async def test_cluster_of_0_11_0_is_refused_until_its_level_is_raised(tmp_path: Path, release: str) -> None:
    commit, old_level = RELEASES[release]
    cluster = MixedCluster(tmp_path / "cluster", source_of(commit, tmp_path))
    await asyncio.to_thread(cluster.start_outdated)
    try:
        await publish_with_its_sdk(cluster)
        cluster.source = source_of(RELEASES["0.11.0"][0], tmp_path)
        for number in (1, 2, 3):
            await asyncio.to_thread(cluster.change, number, old=True)
        await asyncio.to_thread(cluster.change, 2, old=False)
        await eventually(lambda: "node 2 needs feature level 11" in cluster.node(2).log.read_text())
        await asyncio.to_thread(cluster.change, 2, old=True)
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            refusal = levels.outdated_cluster(old_level).message
            await status_when(mq, lambda report: report["problems"] == [refusal])
            with pytest.raises(corgi.CorgiError, match=refusal):
                await mq.publish("t", b"refused")
            assert await mq.raise_level() == levels.SERVED
            await status_when(mq, lambda report: bool(report["healthy"]))
            for number in (1, 2, 3):
                await asyncio.to_thread(cluster.change, number, old=False)
                await status_when(mq, lambda report: bool(report["healthy"]))
        await check_upgraded(cluster)
    finally:
        await asyncio.to_thread(cluster.stop)
