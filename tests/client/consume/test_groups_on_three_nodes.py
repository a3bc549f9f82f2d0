"""Consumer groups with three node processes and separate consumer processes.

Members join, move and are killed, and so is the coordinator. Every message is handled, and the group becomes stable.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

import corgi
from corgi.base.errors import CorgiError
from corgi.client.admin.groups import GroupDescription
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

PARTITIONS = 6
PROGRAM = Path(__file__).with_name("consumer_process.py")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("cluster"), groups=3) as running:
        yield running


class Consumers:
    """Consumer processes, and the messages that each has handled."""

    def __init__(self, servers: str, topic: str, group: str) -> None:
        self._words = (sys.executable, str(PROGRAM), servers, topic, group)
        self.processes: list[asyncio.subprocess.Process] = []
        self.handled: list[list[tuple[int, int]]] = []
        self._readers: list[asyncio.Task[None]] = []

    async def start(self) -> int:
        process = await asyncio.create_subprocess_exec(*self._words, stdout=asyncio.subprocess.PIPE)
        handled: list[tuple[int, int]] = []
        self.processes.append(process)
        self.handled.append(handled)

        async def read() -> None:
            assert process.stdout is not None
            async for line in process.stdout:
                partition, offset = line.split()
                handled.append((int(partition), int(offset)))

        self._readers.append(asyncio.create_task(read()))
        return len(self.processes) - 1

    def all(self) -> set[tuple[int, int]]:
        return {place for handled in self.handled for place in handled}

    async def kill(self, number: int) -> None:
        self.processes[number].kill()
        await self.processes[number].wait()

    async def stop(self) -> None:
        for process in self.processes:
            if process.returncode is None:
                process.kill()
            await process.wait()
        await asyncio.gather(*self._readers)


@pytest.fixture
async def mq(cluster: ProcessCluster) -> AsyncIterator[corgi.Corgi]:
    async with corgi.connect(cluster.native, publish_timeout=PATIENCE_S, request_timeout=PATIENCE_S) as client:
        yield client


async def stable_group(mq: corgi.Corgi, group: str, condition: Callable[[GroupDescription], bool]) -> GroupDescription:
    """Wait until the group is stable and satisfies ``condition``, and return its description."""

    async def matching() -> GroupDescription | None:
        try:
            described = await mq.groups.describe(group)
        except CorgiError as error:
            if error.code != "unknown-group":
                raise
            return None
        return described if described.state == "stable" and condition(described) else None

    return await eventually(matching)


def shares(described: GroupDescription) -> list[int]:
    held = [unit.member for unit in described.units]
    return sorted(held.count(member.member) for member in described.members)


async def test_every_message_is_handled_despite_member_and_coordinator_deaths(
    cluster: ProcessCluster, mq: corgi.Corgi
) -> None:
    await mq.topics.create("t", partitions=PARTITIONS)
    stored: set[tuple[int, int]] = set()
    done = asyncio.Event()

    async def publish() -> None:
        number = 0
        while not done.is_set():
            receipt = await mq.publish("t", b"%d" % number, partition=number % PARTITIONS)
            stored.add((receipt.partition, receipt.offset))
            number += 1
            await asyncio.sleep(0.01)  # limits the load

    consumers = Consumers(cluster.native, "t", "g")
    publisher = asyncio.create_task(publish())
    try:
        first = await consumers.start()
        before = await stable_group(mq, "g", lambda group: shares(group) == [6])
        await consumers.start()
        joined = await stable_group(mq, "g", lambda group: shares(group) == [3, 3])
        epochs = {unit.partition: unit.owner_epoch for unit in before.units}
        moved = [unit for unit in joined.units if unit.owner_epoch != epochs[unit.partition]]
        assert len(moved) == 3, "units that did not have to move keep their owner epoch"

        (home,) = {group.coordinator for group in await mq.groups.list() if group.name == "g"}
        await asyncio.to_thread(cluster.kill, home)
        count = len(stored)
        await stable_group(mq, "g", lambda group: shares(group) == [3, 3] and len(stored) > count + 50)
        after = await mq.groups.describe("g")
        owned = {unit.partition: (unit.member, unit.owner_epoch) for unit in joined.units}
        assert {unit.partition: (unit.member, unit.owner_epoch) for unit in after.units} == owned

        await consumers.kill(first)
        await stable_group(mq, "g", lambda group: shares(group) == [6])
        await asyncio.to_thread(cluster.start_nodes, [cluster.node(home)])
        done.set()
        await publisher
        await stable_group(mq, "g", lambda group: group.lag == 0)
        await eventually(lambda: consumers.all() >= stored)  # their output may still be in the pipes
    finally:
        done.set()
        await publisher
        await consumers.stop()
