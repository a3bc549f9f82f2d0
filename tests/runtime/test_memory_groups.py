"""Topics with ``durability="memory"`` on real files: recovery after a kill, and after a power loss."""

import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from net_world import CLUSTER, HOST, options

import corgi
from corgi.base.cluster.command import Buffer, CommandKind
from corgi.base.errors import NO_QUORUM, CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import KIB
from corgi.broker.consumers import terms
from corgi.core.log.record import (
    BATCH_HEADER_BYTES,
    DATA_FROM,
    BatchHeader,
    Damage,
    LogIdentity,
    decode_batch_header,
    decode_segment_header,
    segment_seed,
)
from corgi.core.state.outcomes import Outcome
from corgi.server.assemble import Mode, open_folder
from corgi.server.config import ServerConfig
from corgi.server.runtime.disk import DiskOptions
from corgi.server.runtime.drive import Driver, FolderWriter
from corgi.server.runtime.folder import Folder
from corgi.server.runtime.segments import segment_path
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

SEGMENT_BYTES = 256 * KIB
GROUPS, MEMORY_GROUPS = 2, 2
MESSAGES = 20
LARGE = bytes(40_000)

Done = Callable[[Outcome], None]


@asynccontextmanager
async def alone(
    path: Path, *, kernel: str | None = None, accept: str = "", bootstrap: bool = False, kill: bool = False
) -> AsyncIterator[tuple[Driver, str]]:
    """Run a single-node cluster once, and stop it gracefully unless ``kill`` is set.

    ``kernel`` is the machine's boot ID. ``accept`` is the kind of loss that the operator accepts.
    """
    if bootstrap:
        folder = Folder.bootstrap(
            path, CLUSTER, NodeId(1), GROUPS, memory_groups=MEMORY_GROUPS, segment_bytes=SEGMENT_BYTES
        )
    else:
        folder = Folder.open(path, NodeId(1), segment_bytes=SEGMENT_BYTES, alone=True, kernel=kernel)
    with folder:
        async with served(folder, accept=accept, kill=kill) as running:
            yield running


@asynccontextmanager
async def served(folder: Folder, *, accept: str = "", kill: bool = False) -> AsyncIterator[tuple[Driver, str]]:
    """Run the node of an open folder, and yield its driver and address."""
    told = options(
        1, (1,), incarnation=folder.incarnation, boot=folder.boot, groups=folder.groups, scrub_bytes_s=0,
        memory_groups=folder.memory_groups, memory_lost=folder.memory_lost,
        accept_lost_memory=accept != "", accept_lost_votes=accept == "votes",
    )  # fmt: skip
    driver = Driver(
        told,
        folder.path,
        disk=DiskOptions(segment_bytes=SEGMENT_BYTES),
        recovered=folder.mark_recovered,
        notes=FolderWriter.of(folder),
    )
    port = await driver.bind()
    await driver.start({NodeId(1): (HOST, port)})
    try:
        yield driver, f"{HOST}:{port}"
    finally:
        if kill:
            driver.disk.abort()
        await driver.stop(timeout_s=0.5)


async def publish(server: str, topic: str, first: int, count: int) -> None:
    async with corgi.connect(server) as mq:
        for number in range(first, first + count):
            await mq.publish(topic, b"%06d" % number, partition=number % 2)


async def ends(server: str, topic: str) -> list[int]:
    async with corgi.connect(server) as mq:
        return [part.end for part in (await mq.topics.describe(topic)).partitions]


async def make(path: Path, *, kill: bool = False) -> None:
    async with alone(path, bootstrap=True, kill=kill) as (driver, server):
        async with corgi.connect(server) as mq:
            await mq.topics.create("quick", partitions=2, durability="memory")
            await mq.topics.create("sure", partitions=2)
        await publish(server, "sure", 0, MESSAGES)
        before = driver.disk.statistics().syncs
        await publish(server, "quick", 0, MESSAGES)
        spared = driver.disk.statistics().syncs - before
        assert spared < MESSAGES // 2, "votes in memory groups do not wait for a sync"
        groups = [group.id for group in driver.node.groups if group.machine.partitions]
        assert any(group >= GROUPS for group in groups)


async def test_a_kill_loses_nothing(tmp_path: Path) -> None:
    await make(tmp_path, kill=True)
    assert not json.loads((tmp_path / "node.json").read_text())["clean"]
    async with alone(tmp_path) as (driver, server):
        assert await ends(server, "quick") == [MESSAGES // 2] * 2
        await publish(server, "quick", MESSAGES, 2)
        assert not driver.node.recovery.identity.unsynced_votes.reason


async def test_a_clean_stop_is_no_power_loss(tmp_path: Path) -> None:
    await make(tmp_path)
    assert json.loads((tmp_path / "node.json").read_text())["clean"]
    async with alone(tmp_path, kernel="another life") as (driver, server):
        assert not driver.node.recovery.identity.unsynced_votes.reason
        await publish(server, "quick", MESSAGES, 2)


async def test_power_loss_stalls_only_memory_groups(tmp_path: Path) -> None:
    await make(tmp_path, kill=True)
    async with alone(tmp_path, kernel="another life", kill=True) as (driver, server):
        assert driver.node.recovery.identity.voting
        assert driver.node.recovery.identity.unsynced_votes.reason == "the computer lost its power"
        await publish(server, "sure", MESSAGES, 2)
        roles = [group.replica.role for group in driver.node.groups]
        assert roles == ["leader"] * GROUPS + ["recovering"] * MEMORY_GROUPS
        assert any(name == "memory-in-doubt" for _, name, _, _ in driver.node.events)
    async with alone(tmp_path, kernel="another life", kill=True) as (driver, _):
        assert driver.node.recovery.identity.unsynced_votes.reason, "the doubt survives a restart"
    async with alone(tmp_path, kernel="another life", accept="memory", kill=True) as (driver, server):
        await publish(server, "quick", MESSAGES, 2)
        (loss,) = driver.node.recovery.identity.given_up
        assert "the computer lost its power" in loss
        assert driver.node.counters["lossy_restarts"] == MEMORY_GROUPS
        await eventually(lambda: not driver.node.recovery.identity.unsynced_votes.reason)
    async with alone(tmp_path, kernel="another life") as (driver, server):
        assert not driver.node.recovery.identity.unsynced_votes.reason, "the doubt is resolved permanently"
        assert driver.node.recovery.identity.given_up == [loss]
        assert await ends(server, "quick") == [MESSAGES // 2 + 1] * 2


async def test_stalled_memory_groups_block_nothing_else(tmp_path: Path) -> None:
    """Consumer group and transaction coordinators scan every Paxos group that may hold relevant state."""
    await make(tmp_path, kill=True)
    async with (
        alone(tmp_path, kernel="another life", kill=True) as (driver, server),
        corgi.connect(server) as mq,
    ):
        async with mq.atomic("writer") as tx:
            for partition in range(2):
                tx.publish("sure", b"both", partition=partition)
        assert tx.receipt.two_phase
        found = 0
        async with mq.subscribe("sure", group="readers", start="earliest") as messages:
            async for message in messages:
                async with message:
                    found += 1
                if found == MESSAGES + 2:
                    break
        assert driver.node.recovery.identity.unsynced_votes.reason
        with pytest.raises(CorgiError):
            await mq.groups.list(timeout="200ms")  # the blocked groups may hold checkpoints


async def test_consumer_group_resumes_when_memory_groups_recover(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await make(tmp_path)
    async with alone(tmp_path) as (driver, server), corgi.connect(server) as mq:
        node, still = driver.node, {GroupId(number) for number in range(GROUPS, GROUPS + MEMORY_GROUPS)}
        submit = node.submit

        def submit_elsewhere(group: GroupId, kind: CommandKind, body: Buffer, done: Done, **words: Any) -> None:
            if group in still:
                node.later(lambda: done(Outcome(0, 0, NO_QUORUM, (), -1)))
            else:
                submit(group, kind, body, done, **words)

        def barrier_elsewhere(group: GroupId, done: Done, **options: Any) -> None:
            submit_elsewhere(group, CommandKind.BARRIER, b"", done, **options)

        monkeypatch.setattr(node, "submit", submit_elsewhere)
        monkeypatch.setattr(node, "barrier", barrier_elsewhere)
        monkeypatch.setattr(terms, "UNSEEN_RETRY_S", 0.2)
        found = []
        begun = []
        async with mq.subscribe(["sure", "quick"], group="readers", start="earliest") as messages:
            async for message in messages:
                found.append(message.topic)
                message.ack()
                if len(found) == MESSAGES:
                    assert {*found} == {"sure"}
                    begun = node.services.terms.all()
                    assert [term.unseen for term in begun] == [still]
                    still.clear()
                if len(found) == 2 * MESSAGES:
                    break
            await eventually(lambda: begun[0].ended and node.services.terms.known("readers"))
            (again,) = node.services.terms.all()
            assert not again.unseen
            assert again.ballot == begun[0].ballot
            assert again.serial >= begun[0].serial, "a member could mistake a new assignment for its current one"


async def test_unused_memory_groups_are_not_queried(tmp_path: Path) -> None:
    async with (
        alone(tmp_path, bootstrap=True) as (driver, server),
        corgi.connect(server) as mq,
    ):
        for group in driver.node.groups[GROUPS:]:
            group.replica.acceptor.voting = False
        await mq.topics.create("sure")
        assert await mq.groups.list(timeout=PATIENCE_S) == []


async def test_only_single_command_transactions_may_use_memory_topics(tmp_path: Path) -> None:
    await make(tmp_path)

    async def act(mq: corgi.Corgi, topics: tuple[str, str]) -> None:
        async with mq.atomic() as tx:
            for partition, topic in enumerate(topics):
                tx.publish(topic, b"x", partition=partition)

    async with alone(tmp_path) as (_, server), corgi.connect(server) as mq:
        for topics in (("quick", "sure"), ("quick", "quick")):
            with pytest.raises(CorgiError, match="durability memory") as caught:
                await act(mq, topics)
            assert caught.value.code == "invalid-argument"
        async with mq.atomic() as tx:
            tx.publish("quick", b"a", partition=0)
            tx.publish("quick", b"b", partition=0)
        assert not tx.receipt.two_phase
        assert await ends(server, "quick") == [MESSAGES // 2 + 2, MESSAGES // 2]
        assert await ends(server, "sure") == [MESSAGES // 2] * 2


async def test_stalled_memory_groups_accept_no_new_topic(tmp_path: Path) -> None:
    """The topic could not be opened, and listing consumer groups would block on it."""
    async with alone(tmp_path, bootstrap=True, kill=True) as (_, server), corgi.connect(server) as mq:
        await mq.topics.create("sure")
    async with alone(tmp_path, kernel="another life", kill=True) as (_, server), corgi.connect(server) as mq:
        with pytest.raises(CorgiError, match="--accept-loss memory") as refused:
            await mq.topics.create("quick", durability="memory", timeout="1s")
        assert refused.value.code == "recovering"
        await mq.topics.create("more")
        assert [topic.name for topic in await mq.topics.list()] == ["more", "sure"]
        assert await mq.groups.list(timeout=PATIENCE_S) == []
    async with alone(tmp_path, kernel="another life", accept="memory") as (_, server), corgi.connect(server) as mq:
        await mq.topics.create("quick", durability="memory")
        await mq.publish("quick", b"x")


async def test_folder_from_before_memory_groups_still_works(tmp_path: Path) -> None:
    with Folder.bootstrap(tmp_path, CLUSTER, NodeId(1), GROUPS, segment_bytes=SEGMENT_BYTES) as folder:
        async with served(folder) as (_, server):
            async with corgi.connect(server) as mq:
                await mq.topics.create("sure", partitions=2)
            await publish(server, "sure", 0, MESSAGES)
    config = ServerConfig(node=1, data=str(tmp_path))
    with open_folder(config, Mode.CONTINUE, SEGMENT_BYTES) as folder:
        async with served(folder) as (driver, server):
            assert len(driver.node.groups) == GROUPS
            assert await ends(server, "sure") == [MESSAGES // 2] * 2
            await publish(server, "sure", MESSAGES, 2)
            async with corgi.connect(server) as mq:
                with pytest.raises(CorgiError, match="no memory groups"):
                    await mq.topics.create("quick", durability="memory")


async def test_damage_on_a_single_node_needs_one_acceptance_for_all_groups(
    tmp_path: Path,
) -> None:
    await make(tmp_path)
    async with alone(tmp_path) as (driver, _):
        group = next(g for g in driver.node.groups if 0 < g.id < GROUPS and g.machine.partitions)
        log = max(group.machine.partitions.values(), key=lambda log: log.count)
        position = group.slots.position(log.entry(MESSAGES // 4).slot)
    segment, offset = divmod(position - 30, SEGMENT_BYTES)
    with segment_path(tmp_path / "wal", segment).open("r+b") as file:
        file.seek(offset)
        file.write(b"\xff" * 20)
    async with alone(tmp_path) as (driver, _):
        assert {group.replica.role for group in driver.node.groups} == {"recovering"}
    async with alone(tmp_path, accept="votes") as (driver, server):
        await eventually(lambda: not driver.node.recovery.identity.unsynced_votes.reason)
        assert driver.node.recovery.identity.voting
        await publish(server, "quick", MESSAGES, 2)
    async with alone(tmp_path) as (driver, server):
        assert driver.node.recovery.identity.voting
        assert not driver.node.recovery.identity.unsynced_votes.reason
        assert await ends(server, "quick") == [MESSAGES // 2 + 1] * 2


def lose_a_lazy_batch(path: Path) -> None:
    """Destroy a batch of the first segment that is not the last, and that the next batch does not state as synced."""
    file = segment_path(path / "wal", 1)
    data = bytearray(file.read_bytes())
    seed = segment_seed(1, decode_segment_header(bytes(data[:DATA_FROM]), LogIdentity(CLUSTER, NodeId(1))).salt)
    batches: list[tuple[int, BatchHeader]] = []
    at = DATA_FROM
    with suppress(Damage):
        while True:
            batches.append((at, decode_batch_header(data, at, seed)))
            at += BATCH_HEADER_BYTES + batches[-1][1].records_bytes
    lazy = [(at, end) for (at, _), (end, header) in pairwise(batches) if header.synced <= SEGMENT_BYTES + at]
    start, stop = lazy[len(lazy) // 2]
    data[start:stop] = bytes(stop - start)
    file.write_bytes(data)


@pytest.mark.parametrize("lost", [False, True])
async def test_log_space_pinned_by_a_stalled_group_is_reported(tmp_path: Path, lost: bool) -> None:
    await make(tmp_path, kill=True)
    if lost:
        lose_a_lazy_batch(tmp_path)
    async with (
        alone(tmp_path, kernel="another life", kill=True) as (driver, server),
        corgi.connect(server) as mq,
    ):
        snapshots = driver.node.storage.snapshots
        assert driver.node.recovery.identity.unsynced_votes.reason
        assert snapshots.bytes_in_doubt(driver.node.recovery.identity.recovers) == 0
        for _ in range(8 * SEGMENT_BYTES // len(LARGE)):
            await mq.publish("sure", LARGE, partition=0)
        durable = driver.node.groups[:GROUPS]
        await eventually(lambda: min(snapshots.first_segment(group.id) for group in durable) > 4)
        if lost:
            assert snapshots.bytes_in_doubt(driver.node.recovery.identity.recovers) >= 4 * SEGMENT_BYTES
        else:
            await eventually(lambda: min(snapshots.first_segment(group.id) for group in driver.node.groups) > 4)
            assert snapshots.bytes_in_doubt(driver.node.recovery.identity.recovers) == 0
    async with alone(tmp_path, kernel="another life", accept="memory") as (driver, _):
        await eventually(lambda: driver.node.status().counters["memory_log_bytes_held"] == 0)
