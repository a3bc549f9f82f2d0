"""Catch-up on three real nodes: a node that lost its disk installs a peer's snapshot, then backfills the values."""

import shutil
from pathlib import Path

import pytest
from net_world import CLUSTER
from three_drivers import SEGMENT_BYTES, trio

import corgi
from corgi.base.ids import NodeId
from corgi.base.limits import KIB
from corgi.server.runtime.folder import Folder
from corgi.server.runtime.segments import segment_numbers
from waiting import eventually

pytestmark = pytest.mark.long


async def test_a_lost_disk_recovers_by_snapshot_and_backfill(tmp_path: Path) -> None:
    async with trio(tmp_path, 10, 100) as nodes:
        async with corgi.connect(nodes.servers) as mq:
            await mq.topics.create("brief", partitions=1, retention_bytes=160 * KIB)
            number = 0
            while any(min(segment_numbers(nodes.wal(node))) <= 2 for node in (1, 2, 3)):
                await mq.publish("brief", b"%06d" % number + b"x" * 8000)
                number += 1
            await mq.topics.alter("brief", retention_bytes=None)  # or a later trim could race with the comparison
        await nodes.stop(3, 2, 1)
        await nodes.start(1, 2)  # drops their in-memory values
        shutil.rmtree(nodes.path / "3")
        folder = Folder.rejoin(nodes.path / "3", CLUSTER, NodeId(3), 1, segment_bytes=SEGMENT_BYTES)
        nodes._assemble(3, folder)
        driver = nodes.drivers[3]
        await driver.start(nodes.addresses)
        await eventually(lambda: nodes.counted(3, "snapshot_installs") >= 1)
        node = driver.node
        await eventually(lambda: nodes.applied(3) == nodes.applied(1) and node.recovery.identity.voting)
        await eventually(
            lambda: not (node.values.counting or node.groups[0].slots.missing or node.storage.repairs.wanted)
        )
        logs = {n: nodes.drivers[n].node.groups[0].machine.partitions for n in (1, 3)}
        assert {key: (log.start, log.end, log.count) for key, log in logs[1].items()} == {
            key: (log.start, log.end, log.count) for key, log in logs[3].items()
        }
        for log in logs[3].values():
            for i in range(log.count):
                slot = log.entry(i).slot
                assert await nodes.value(3, slot) == await nodes.value(1, slot)
