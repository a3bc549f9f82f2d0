"""Repair on three real nodes: data that is damaged on one node is restored from its peers, byte for byte.

No client reads during a repair, which shows that the nodes start it themselves.
"""

import asyncio
import shutil
from pathlib import Path

import pytest
from three_drivers import NODES, SEGMENT_BYTES, Trio, trio

import corgi
from corgi.base.errors import CorgiError
from corgi.base.ids import Slot
from corgi.base.limits import MIB
from corgi.broker.storage import repair
from corgi.server.runtime.segments import segment_path
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


def flip(wal: Path, position: int) -> None:
    segment, offset = divmod(position, SEGMENT_BYTES)
    with segment_path(wal, segment).open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 0x10]))


def content(wal: Path, position: int, length: int) -> bytes:
    segment, offset = divmod(position, SEGMENT_BYTES)
    return segment_path(wal, segment).read_bytes()[offset : offset + length]


async def everything(nodes: Trio, messages: int) -> list[int]:
    """Consume the topic and return the numbers of all messages."""
    async with corgi.connect(nodes.servers) as mq, mq.subscribe("t", start="earliest") as subscription:
        found: list[int] = []
        async with asyncio.timeout(PATIENCE_S):
            async for message in subscription:
                found.append(int(message.value[:6]))
                if len(found) == messages:
                    break
        return found


async def test_flipped_bit_is_repaired_from_peers(tmp_path: Path) -> None:
    async with trio(tmp_path, 60, 500) as nodes:
        position, length = nodes.positions(2)[Slot(30)]
        peers, _ = nodes.positions(3)[Slot(30)]
        before = content(nodes.wal(2), position, length)
        assert before == content(nodes.wal(3), peers, length)
        await nodes.stop(2)
        flip(nodes.wal(2), position + length // 2)
        assert content(nodes.wal(2), position, length) != before
        await nodes.start(2)
        await eventually(lambda: nodes.counted(2, "repaired_in_place") == 1)
        assert content(nodes.wal(2), position, length) == before
        assert nodes.counted(2, "damaged_records") == 1
        await eventually(lambda: nodes.applied(2) == nodes.applied(3))
        await nodes.stop(2)
        await nodes.start(2)
        assert nodes.counted(2, "damaged_records") == 0, "the segment is fully restored"


async def test_different_damage_on_every_node_loses_nothing(tmp_path: Path) -> None:
    """All three nodes restart at once. Each has what the others lack, and none leads before it is able to."""
    async with trio(tmp_path, 90, 500) as nodes:
        places = {node: [nodes.positions(node)[Slot(slot)] for slot in (20 * node, 20 * node + 7)] for node in NODES}
        expected = [await nodes.value(1, Slot(slot)) for slot in range(1, nodes.applied(1) + 1)]
        await nodes.stop(*NODES)
        for node in NODES:
            for position, length in places[node]:
                flip(nodes.wal(node), position + length - 5)
        await nodes.start(*NODES)
        await eventually(lambda: all(nodes.counted(node, "repaired_in_place") == 2 for node in NODES))
        await eventually(lambda: all(nodes.applied(node) >= len(expected) for node in NODES))
        for node in NODES:
            assert [await nodes.value(node, Slot(slot)) for slot in range(1, len(expected) + 1)] == expected
        assert await everything(nodes, 90) == list(range(90))


@pytest.mark.parametrize("newest", [True, False])
async def test_deleted_segment_is_fetched_again(tmp_path: Path, newest: bool) -> None:
    """The newest segment held votes, so the node must recover before it votes.

    An old segment that a snapshot covers held only values.
    """
    async with trio(tmp_path, 120, 8000) as nodes:
        await eventually(lambda: all(name is not None for name in nodes.drivers[2].node.storage.snapshots.durable))
        segment = nodes.drivers[2].disk.segment if newest else 1
        assert nodes.drivers[2].disk.segment >= 4
        await nodes.stop(2)
        segment_path(nodes.wal(2), segment).unlink()
        await nodes.start(2)
        identity = nodes.drivers[2].node.recovery.identity
        assert not identity.voting
        await eventually(lambda: identity.voting and nodes.applied(2) == nodes.applied(3))
        node = nodes.drivers[2].node
        await eventually(
            lambda: not (node.values.counting or node.groups[0].slots.missing or node.storage.repairs.wanted)
        )
        assert nodes.counted(2, "log_holes") == nodes.counted(2, "recoveries") == newest
        last = nodes.applied(3)
        live = [slot for slot in map(Slot, range(1, last + 1)) if nodes.drivers[2].node.groups[0].slots.count(slot)]
        assert len(live) >= 120
        for slot in live:
            assert await nodes.value(2, slot) == await nodes.value(3, slot)
        await nodes.stop(2)
        await nodes.start(2)
        await eventually(lambda: nodes.drivers[2].node.recovery.identity.voting)
        assert nodes.counted(2, "recoveries") == 0, "the recovery recorded after the hole resolves it"
        await eventually(lambda: nodes.applied(2) >= last)
        await nodes.stop(1)
        assert await everything(nodes, 120) == list(range(120))


async def test_deleted_log_is_treated_as_a_replaced_disk(tmp_path: Path) -> None:
    async with trio(tmp_path, 60, 500) as nodes:
        await nodes.stop(2)
        shutil.rmtree(nodes.wal(2))
        await nodes.start(2)
        identity = nodes.drivers[2].node.recovery.identity
        assert not identity.voting
        await eventually(lambda: identity.voting and nodes.applied(2) == nodes.applied(3))
        await eventually(lambda: not nodes.folders[2].recovering)
        await nodes.stop(1)
        assert await everything(nodes, 60) == list(range(60))


async def test_scrubber_repairs_unread_data(tmp_path: Path) -> None:
    async with trio(tmp_path, 90, 8000, scrub_bytes_s=64 * MIB) as nodes:
        position, length = nodes.positions(3)[Slot(12)]
        assert position // SEGMENT_BYTES < nodes.drivers[3].disk.segment, "the value is in a sealed segment"
        before = content(nodes.wal(3), position, length)
        flip(nodes.wal(3), position + 4000)
        await eventually(lambda: nodes.counted(3, "repaired_in_place") == 1)
        assert content(nodes.wal(3), position, length) == before
        assert nodes.counted(3, "scrub_damaged") == 1


async def test_data_lost_everywhere_is_reported_exactly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A reader gets an error with the lost range, and continues after it. A restored copy ends the loss."""
    monkeypatch.setattr(repair, "LOST_RETRY_S", 0.05)
    async with trio(tmp_path, 60, 500, tail_bytes_max=0) as nodes:
        machine = nodes.drivers[1].node.groups[0].machine
        (topic, log) = next((key[0], log) for key, log in machine.partitions.items() if log.count == 60)
        slot = log.entry(30).slot
        places = {node: nodes.positions(node)[slot] for node in NODES}
        for node, (position, length) in places.items():
            flip(nodes.wal(node), position + length - 9)
        found: list[int] = []

        async def read(start: str | int, last: int) -> None:
            async with asyncio.timeout(PATIENCE_S), mq.subscribe("t", start=start) as subscription:
                async for message in subscription:
                    found.append(message.offset)
                    if message.offset == last:
                        break

        async with corgi.connect(nodes.servers) as mq:
            with pytest.raises(CorgiError, match=r"offsets 30 to 30 of partition 0 .* resume at 31") as caught:
                await read("earliest", 59)
            assert caught.value.code == "record-lost"
            await read(31, 59)
            assert found == [*range(30), *range(31, 60)]
            leader = next(reply for reply in await mq.status() if reply.lost)
            assert leader.lost == ((topic, 0, 30, 30),)
            assert leader.counters["values_lost"] == 1
        position, length = places[2]
        flip(nodes.wal(2), position + length - 9)
        await eventually(lambda: all(not driver.node.storage.repairs.wanted for driver in nodes.drivers.values()))
        assert await everything(nodes, 60) == list(range(60))
