"""Publishes move to the new leader when the old one is paused, even if earlier answers were slow."""

import asyncio
from itertools import combinations

import pytest

from corgi.client.publish.publishing import Publisher
from corgi.client.topics.api import Topics
from corgi.lab.history.model import History
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.sessions import Connections
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.world import World

pytestmark = pytest.mark.long

INTERVAL_S = 1 / 16
OUTAGE_S = 2.6
CALM_S = 0.5
PAUSE_S = 2.6


def fail(name: str, text: str) -> None:
    raise AssertionError(f"{name}: {text}")


@pytest.mark.parametrize("delay", [None, "1h"], ids=["immediate", "delayed"])
def test_a_publish_does_not_wait_for_a_paused_leader_after_an_outage(delay: str | None) -> None:
    """Answers that took seconds during the outage raise the client's adaptive hedging timeout to several seconds."""
    world = World(1)
    cluster = Cluster(world, ClusterOptions(groups=8, clock_skew=False))
    context = RunContext(world, Connections(cluster), cluster.members, History(), fail)
    waits: list[float] = []

    async def program(machine: Machine) -> None:
        publisher = Publisher(machine.shell)
        await Topics(machine.shell).create("jobs", partitions=1, queues=True)

        async def publish(number: int) -> float:
            began = world.now
            await publisher.publish("jobs", b"job", key=f"k{number}", delay=delay)
            return world.now - began

        async def publish_for(seconds: float) -> list[asyncio.Task[float]]:
            tasks = []
            for number in range(int(seconds / INTERVAL_S)):
                tasks.append(machine.shell.loop.create_task(publish(number)))
                await asyncio.sleep(INTERVAL_S)
            return tasks

        await asyncio.gather(*await publish_for(1.0))
        for one, other in combinations(cluster.members, 2):
            cluster.network.block(one, other)
            cluster.network.block(other, one)
        delayed = await publish_for(OUTAGE_S)
        cluster.network.unblock_all()
        await asyncio.gather(*delayed)
        await asyncio.gather(*await publish_for(CALM_S))

        routing = machine.shell.core.routing
        leader = routing.leaders[routing.group_of("jobs", 0)]
        cluster.pause(leader)
        world.after(PAUSE_S, cluster.resume, leader)
        waits.extend(await asyncio.gather(*await publish_for(PAUSE_S)))

    cluster.start_all()
    world.run(2.0)
    user = Machine(context, "publisher", program, lambda _: world.halt())
    assert world.run(30.0)
    user.wind_up()
    assert max(waits) < 0.5
