"""Copies of compacted topics that are behind for longer than delete.retention.ms."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from mirror_fixture import MirrorFixture, rows, two_clusters

from corgi.mirror import tombstones
from waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture(params=["kafka", "native"])
async def world(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[MirrorFixture]:
    """A copy of six keys, whose mirror has stopped."""
    monkeypatch.setattr(tombstones, "KEYS_MAX", 2)
    async with two_clusters(native=request.param == "native") as found:
        await found.source.topics.create("t", partitions=1, cleanup="compact", delete_retention_ms=1)
        await found.source.topics.alter("t", max_compaction_lag_ms=1)
        await found.fill("t", 6)
        await found.copy("t")
        yield found


async def compacted_to(world: MirrorFixture, count: int) -> None:
    async def check() -> bool:
        return len(await rows(world.source, "t")) == count

    await eventually(check)
    await asyncio.sleep(0.01)


async def test_copy_continues_if_no_tombstone_was_missed(world: MirrorFixture) -> None:
    for key in ("key 1", "key 1", "last"):
        await world.source.publish("t", "newer", key=key)
    await compacted_to(world, 7)
    await world.copy("t")
    assert set(await rows(world.source, "t")) <= set(await rows(world.target, "t"))


async def test_copy_stops_if_a_tombstone_was_missed(world: MirrorFixture) -> None:
    await world.source.publish("t", None, key="key 3")
    await world.source.publish("t", "newer", key="last")
    await compacted_to(world, 6)
    async with world.mirror():
        assert "deleted the key of offset 3" in await world.stopped("t")
