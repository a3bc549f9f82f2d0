"""A promotion freezes no source that should stay in service, and leaves nothing behind in one that it freezes."""

import asyncio
from functools import partial

import pytest
from mirror_fixture import committed, false_on_error, rows, two_clusters

from corgi import CorgiError
from corgi.broker.consumers.resets import GroupResets
from corgi.client.admin.mirrors import frozen_topics
from corgi.mirror import promotion
from corgi.mirror.comparison import compare_topics
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.kafka.connection import Login
from corgi.mirror.opening import open_source
from corgi.mirror.plan import Selection
from corgi.mirror.target import Target
from corgi.mirror.unread import UnreadMessages
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

FOR_ANOTHER = {"freeze": "frozen", "freeze_for": "another"}


@pytest.fixture
async def world():
    async with two_clusters(native=True) as found:
        await found.source.topics.create("t", partitions=1)
        await found.fill("t", 1)
        await found.copy("t")
        found.said.clear()
        yield found


async def frozen(mq):
    return [info.name for info in await frozen_topics(mq._shell)]


async def force_despite(world, code):
    def fail(_address):
        raise CorgiError(code)

    waits = promotion.Waits(partial(asyncio.sleep, 0), 0)
    return await promotion.promote_topics(Target(world.target._shell), Selection(), fail, waits, force=True)


async def run_mirror_to_its_end(world):
    async with world.mirror() as mirror:
        await mirror


def before_the_freeze(monkeypatch, action):
    """Run ``action`` between the promotion's last listing of the topics and its freeze."""
    freeze = CorgiSource.freeze

    async def late(source, *arguments):
        monkeypatch.setattr(CorgiSource, "freeze", freeze)
        await action()
        await freeze(source, *arguments)

    monkeypatch.setattr(CorgiSource, "freeze", late)


async def test_forced_promotion_leaves_a_running_source_open_until_asked(world):
    done = await world.promote(force=True)
    await run_mirror_to_its_end(world)
    assert await frozen(world.source) == []
    assert done.warnings == [promotion.STAYS_OPEN]
    assert (await world.promote(freeze=True)).frozen == ["t"]
    assert await frozen(world.source) == ["t"]


async def test_forced_promotion_freezes_a_running_source_if_asked(world):
    assert (await world.promote(force=True, freeze=True)).frozen == ["t"]
    assert await frozen(world.source) == ["t"]


async def test_source_that_refuses_the_login_is_not_taken_for_lost(world):
    await force_despite(world, "authentication-failed")
    await run_mirror_to_its_end(world)
    assert await frozen(world.source) == []


async def test_mirror_says_that_it_leaves_a_replaced_source_open(world):
    await force_despite(world, "unreachable")
    await world.source.topics.delete("t")
    await world.source.topics.create("t", partitions=1)
    await run_mirror_to_its_end(world)
    assert any("t is not frozen in the source" in line for line in world.said)


@pytest.mark.parametrize("obstacle", ["lags by 1 offset", "has not read", "prepared message"])
async def test_foreseeable_refusal_does_not_freeze(world, monkeypatch, obstacle):
    async def endangered(*_):
        return {"g": "retention_ms"}

    if obstacle == "prepared message":
        await world.source.prepare("t", b"undecided", producer="shop")
    elif obstacle == "has not read":
        monkeypatch.setattr(UnreadMessages, "endangered", endangered)
    else:
        await world.fill("t", 1)
    with pytest.raises(CorgiError, match=obstacle):
        await world.promote()
    assert world.said == []


async def test_prepared_message_is_committed_before_the_freeze(world, monkeypatch):
    prepared = []

    async def prepare():
        prepared.append(await world.source.prepare("t", b"order", producer="shop"))

    before_the_freeze(monkeypatch, prepare)
    promoting = asyncio.create_task(world.promote(drain_s=PATIENCE_S, catch_up_s=PATIENCE_S))
    await eventually(partial(frozen, world.source))
    with pytest.raises(CorgiError, match="topic-frozen"):
        await prepare()
    await prepared[0].commit()
    await promoting
    assert (await rows(world.target, "t"))[-1][4] == b"order"


async def test_prepared_message_that_outlasts_the_draining_undoes_the_freeze(world, monkeypatch):
    before_the_freeze(monkeypatch, partial(world.source.prepare, "t", b"order", producer="shop"))
    with pytest.raises(CorgiError, match="t has 1 prepared message"):
        await world.promote()
    assert await frozen(world.source) == []
    await force_despite(world, "unreachable")
    [found] = await compare_topics(Target(world.target._shell), Selection(), partial(open_source, login=Login()))
    assert "1 prepared message" in found.problem


async def test_partition_that_is_added_during_the_checks_is_not_left_behind(world, monkeypatch):
    async def expand(*_):
        await Target(world.source._shell).alter("t", 2, {})
        return True

    monkeypatch.setattr(promotion, "await_users", expand)
    with pytest.raises(CorgiError, match="t was created or expanded meanwhile"):
        await world.promote()


async def test_slower_of_two_standbys_neither_takes_nor_undoes_the_freeze(world, monkeypatch):
    before_the_freeze(monkeypatch, partial(Target(world.source._shell).alter, "t", 0, FOR_ANOTHER))
    with pytest.raises(CorgiError, match="another cluster"):
        await world.promote()
    assert (await world.source.topics.describe("t")).config.items() >= FOR_ANOTHER.items()


async def test_standby_of_a_former_primary_is_not_protected(world):
    async def is_reported():
        return "another cluster" in " ".join((await world.state("t")).warnings)

    await Target(world.source._shell).alter("t", 0, FOR_ANOTHER)
    async with world.mirror():
        await eventually(partial(false_on_error, is_reported))
        assert not (await world.state("t")).protected


async def test_target_that_denies_the_promotion_undoes_the_freeze(world, monkeypatch):
    async def deny(*_):
        raise CorgiError("permission-denied")

    monkeypatch.setattr(Target, "alter", deny)
    with pytest.raises(CorgiError, match="permission-denied"):
        await world.promote()
    assert await frozen(world.source) == []


async def test_login_that_cannot_see_the_spools_promotes_with_a_warning(world, monkeypatch):
    async def deny(*_):
        raise CorgiError("permission-denied")

    monkeypatch.setattr(CorgiSource, "spooling_nodes", deny)
    assert "spools" in (await world.promote()).warnings[0]


async def test_promotion_waits_for_an_open_reset(world, monkeypatch):
    async def held(self, term, number, targets, *, promised):
        while promised and not released.is_set():
            has_begun.set()
            await self._sleeps.sleep(0.01)
        return await write_targets(self, term, number, targets, promised=promised)

    await world.source.topics.create("two", partitions=2)
    await world.fill("two", 2)
    await world.commit("readers", 1, "two")
    await world.copy("two")
    has_begun, released, write_targets = asyncio.Event(), asyncio.Event(), GroupResets._write_targets
    monkeypatch.setattr(GroupResets, "_write_targets", held)
    reset = asyncio.create_task(world.source.groups.reset("readers", "two", 0, timeout=PATIENCE_S))
    await has_begun.wait()
    with pytest.raises(CorgiError, match="readers is still being reset"):
        await world.promote()
    promoting = asyncio.create_task(world.promote(catch_up_s=PATIENCE_S))
    await eventually(lambda: is_frozen(world.source, "two"))
    released.set()
    await reset
    await promoting
    assert await committed(world.target, "readers") == {0: 0, 1: 0}


async def is_frozen(mq, name):
    return any(info.name == name and info.settings.is_frozen for info in await frozen_topics(mq._shell))
