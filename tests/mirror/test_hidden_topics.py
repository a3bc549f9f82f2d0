"""A topic that the mirror may no longer see can still receive results. A deleted one cannot."""

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
from mirror_fixture import MirrorFixture, committed, false_on_error

import corgi
from corgi.base.auth.access import Kind, Operation, Rule
from corgi.client.admin.users import _change, _rule_edits
from corgi.mirror import jobs
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.kafka.connection import Login
from corgi.mirror.opening import open_source
from corgi.mirror.target import Target
from corgi.testing.embedded import Broker
from waiting import eventually

pytestmark = pytest.mark.long

PASSWORD = "correct horse battery"
RIGHTS = (Operation.READ, Operation.DESCRIBE_CONFIGS, Operation.ALTER)


@pytest.fixture(params=["native", "kafka"])
async def world(request, monkeypatch):
    """The consumer group "g" has read one of two messages of "t". It publishes to "results"."""
    monkeypatch.setattr(jobs, "REFUSED_S", 0.05)
    monkeypatch.setattr(jobs, "RETRY_S", 0.05)
    async with AsyncExitStack() as stack:
        brokers = [
            await stack.enter_async_context(Broker(groups=1, kafka=True, admin_password=PASSWORD)),
            await stack.enter_async_context(Broker(groups=1)),
        ]
        source = await stack.enter_async_context(corgi.connect(brokers[0].servers, user="admin", password=PASSWORD))
        target = await stack.enter_async_context(corgi.connect(brokers[1].servers))
        found = MirrorFixture(brokers, [source, target], native=request.param == "native")
        found.login = Login(None, "SCRAM-SHA-512", "mirror", PASSWORD)
        await source.users.add("mirror", password=PASSWORD, groups=["*"])
        for name in ("t", "results"):
            await source.topics.create(name, partitions=1)
            await change_rights(found, "grant", name)
        await found.fill("t", 2)
        await found.commit("g", 1)
        yield found


async def change_rights(world, verb, topic):
    rules = [Rule("mirror", True, one, Kind.TOPIC, topic) for one in RIGHTS]
    await _change(world.source._shell, *_rule_edits(verb, rules))


async def is_early(world):
    target = Target(world.target._shell)
    [copy] = (await target.describe([((await target.topics())["t"], 0)])).values()
    return copy.early_ms >= 0


async def is_confirmed(world):
    return not await is_early(world)


@asynccontextmanager
async def mirroring(world, **pace):
    async with world.mirror(stall_s=0.05, **pace):
        await world.has_offsets("g", {0: 1})
        await eventually(partial(false_on_error, partial(is_confirmed, world)))
        yield


async def hide_a_result(world):
    await change_rights(world, "revoke", "results")
    await world.source.publish("results", b"result")
    await world.commit("g", 2)


async def test_forced_promotion_takes_back_progress_whose_results_are_hidden(world):
    async with mirroring(world):
        await hide_a_result(world)
        await world.heard("no longer lists the topic results")
        await world.has_offsets("g", {0: 2})
        await world.heard("may have results of other topics")
    await world.source_broker.stop()
    await world.promote(force=True)
    assert await committed(world.target, "g") == {0: 1}


@pytest.mark.parametrize("world", ["kafka"], indirect=True)
async def test_offsets_do_not_rely_on_an_old_list_of_topics(world, monkeypatch):
    async with mirroring(world):
        monkeypatch.setattr("corgi.mirror.runner.hidden_topics", lambda *_: no_topics())
        await hide_a_result(world)
        await world.has_offsets("g", {0: 2})
        assert await is_early(world)


async def no_topics():
    return []


@pytest.mark.parametrize("promoted", [".*", "t"])
async def test_forced_promotion_from_a_running_source_confirms_nothing(world, promoted):
    async with mirroring(world):
        pass
    await hide_a_result(world)
    await world.promote(promoted, force=True)
    assert await committed(world.target, "g") == {0: 1}


async def test_planned_promotion_names_the_permission(world):
    async with mirroring(world):
        pass
    await hide_a_result(world)
    with pytest.raises(corgi.CorgiError, match=r"results: .*grant Describe"):
        await world.promote()


@pytest.mark.parametrize("remedy", ["grant", "delete the topic", "delete the copy"])
async def test_progress_is_confirmed_after_a_remedy(world, remedy):
    async with mirroring(world):
        await hide_a_result(world)
        await world.heard("no longer lists the topic results")
        await world.has_offsets("g", {0: 2})
        if remedy == "delete the copy":
            await world.target.topics.delete("results")
        else:
            if remedy == "delete the topic":
                await world.source.topics.delete("results")
            await change_rights(world, "grant", "results")
        await eventually(partial(is_confirmed, world))


async def test_copy_from_another_cluster_is_not_hidden(world):
    target = Target(world.target._shell)
    await target.create("other", 1, {"mirror": "following", "mirror_origin": "elsewhere/1"}, -1)
    async with open_source(world.address, world.login) as source:
        await source.topics()
        assert await source.hidden([(await target.topics())["other"]]) == []


@pytest.mark.parametrize("world", ["native"], indirect=True)
async def test_deletion_is_asked_for_once(world, monkeypatch):
    has_deleted = CorgiSource.has_deleted
    asked = []

    async def counting(source, copy):
        asked.append(copy.name)
        return await has_deleted(source, copy)

    monkeypatch.setattr(CorgiSource, "has_deleted", counting)
    async with mirroring(world):
        await world.source.topics.delete("results")
        await world.heard("no longer lists the topic results")
        for offset in (2, 1):
            await world.commit("g", offset)
            await world.has_offsets("g", {0: offset})
    assert asked == ["results"]
