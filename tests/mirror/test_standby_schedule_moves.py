"""A standby that is promoted while a schedule moves between Paxos groups completes the move."""

import asyncio

import pytest
from mirror_fixture import two_clusters
from standby_support import NEVER

from corgi.broker.delays import scheduler
from corgi.broker.delays.schedule_moves import ScheduleMoves
from corgi.broker.service.futures import Future
from corgi.core.state.delays.schedules import Phase
from waiting import eventually

pytestmark = pytest.mark.long


def copies(broker):
    groups = broker._driver.node.groups
    return [(one.partition, one.phase) for group in groups for one in group.machine.schedules.by_key.values()]


@pytest.mark.parametrize("keys", ["ad", "da"])
@pytest.mark.parametrize("next_phase", [Phase.STOPPED, Phase.ACTIVE, Phase.DELETED])
async def test_handover_during_a_move_leaves_one_schedule(monkeypatch, keys, next_phase):
    change, stalled = ScheduleMoves._change, []

    async def stall_in_source(moves, found, phase, deadline):
        if phase is next_phase and moves._host is world.source_broker._driver.node:
            stalled.append(Future())
            await stalled[-1]
        return await change(moves, found, phase, deadline)

    monkeypatch.setattr(scheduler, "MOVE_CHECK_MS", 50)
    async with two_clusters(native=True) as world:
        await world.source.topics.create("jobs", partitions=2, queues=True)
        old = await world.source.schedules.put("report", "jobs", b"old", key=keys[0], cron=NEVER)
        monkeypatch.setattr(ScheduleMoves, "_change", stall_in_source)
        put = asyncio.create_task(world.source.schedules.put("report", "jobs", b"new", key=keys[1], cron=NEVER))
        await eventually(lambda: stalled)
        put.cancel()
        async with world.mirror():
            await eventually(lambda: len(copies(world.target_broker)) == 2)
            await world.promote(catch_up_s=10)
        assert [one.value for one in await world.target.schedules.list("jobs")] == [b"new"]
        await eventually(lambda: copies(world.target_broker) == [(1 - old.partition, Phase.ACTIVE)])
