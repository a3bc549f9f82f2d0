"""The manual's recipes that delete or reopen a topic fail until that is safe."""

import asyncio
import re
import sys
import textwrap
from pathlib import Path

import pytest
from aiokafka import AIOKafkaProducer
from mirror_fixture import two_clusters

from corgi.cli.copies import mirror as commands
from corgi.client.admin.mirrors import frozen_topics
from corgi.mirror.target import Target
from waiting import eventually

pytestmark = pytest.mark.long

DOCS = Path(__file__).resolve().parents[2] / "docs"
STANDBY = (DOCS / "guides/operations/standby.md").read_text(encoding="utf-8")
REFERENCE = (DOCS / "reference/mirror.md").read_text(encoding="utf-8")
BLOCK = re.compile(r"```sh\n(.*?)```", re.DOTALL)


@pytest.fixture
async def world(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with two_clusters(native=True) as found:
        await found.source.topics.create("jobs", partitions=1)
        await found.fill("jobs", 1)
        await found.copy("jobs")
        yield found


async def succeeds(world, page: str, text: str) -> bool:
    """Run the page's one block that contains the text."""
    [block] = [block for block in BLOCK.findall(page) if text in block]
    brokers = {"east": world.source_broker, "west": world.target_broker}
    script = re.sub(r"(?<= )(east|west)(?=\s)", lambda name: brokers[name[0]].servers, textwrap.dedent(block))
    command = f'corgi() {{ {sys.executable} -m corgi "$@"; }}\n{script}'
    process = await asyncio.create_subprocess_exec("bash", "-c", command)
    return await process.wait() == 0


async def names(mq):
    return [topic.name for topic in await mq.topics.list()]


@pytest.mark.extended
async def test_former_primary_is_emptied_only_when_it_is_frozen_and_backed_up(world, tmp_path):
    await world.promote(force=True)
    assert not await succeeds(world, STANDBY, "--check frozen")
    await world.promote(freeze=True)
    (tmp_path / "east-final").touch()  # so that the backup fails
    assert not await succeeds(world, STANDBY, "--check frozen")
    assert await names(world.source) == ["jobs"]
    (tmp_path / "east-final").unlink()
    assert await succeeds(world, STANDBY, "--check frozen")
    assert await names(world.source) == []


async def test_frozen_topic_with_an_open_transaction_fails_the_check(world):
    def check():
        return asyncio.to_thread(commands.compare, check="frozen", cluster=world.target_broker.servers)

    await world.promote(force=True)
    async with AIOKafkaProducer(bootstrap_servers=world.source_broker.kafka_servers, transactional_id="t") as producer:
        await producer.begin_transaction()
        await producer.send_and_wait("jobs", b"open")
        await world.promote(freeze=True)
        assert await check() == 3
        await producer.commit_transaction()

    async def has_ended():
        return await check() == 0

    await eventually(has_ended)


@pytest.mark.extended
async def test_switchover_is_given_up_only_before_the_promotion(world):
    freeze = {"freeze": "frozen", "freeze_for": Target(world.target._shell).history}
    await Target(world.source._shell).alter("jobs", 0, freeze)
    assert await succeeds(world, STANDBY, "--standby")
    assert not await frozen_topics(world.source._shell)
    await world.promote()
    assert not await succeeds(world, STANDBY, "--standby")
    assert await frozen_topics(world.source._shell)


@pytest.mark.extended
async def test_copies_are_saved_before_they_are_deleted(world, tmp_path):
    await world.source.topics.create("cache", partitions=1, durability="memory")
    await world.fill("cache", 2)
    await world.copy("cache")
    assert await succeeds(world, REFERENCE, "delete jobs")
    assert await succeeds(world, REFERENCE, "delete cache")
    assert await names(world.target) == []
    assert len((tmp_path / "cache.jsonl").read_text().splitlines()) == 2
