"""A mirror that may not set a setting, or may not copy one of its topics."""

from contextlib import AsyncExitStack
from functools import partial

import pytest
from mirror_fixture import MirrorFixture, false_on_error

import corgi
from corgi.base.auth.access import Kind, Operation, Rule
from corgi.client.admin.users import _change, _rule_edits
from corgi.mirror import jobs
from corgi.mirror.kafka.connection import Login
from corgi.testing.embedded import Broker
from waiting import eventually

pytestmark = pytest.mark.long

PASSWORD = "correct horse battery"
IN_SOURCE = (Operation.READ, Operation.DESCRIBE_CONFIGS, Operation.ALTER)
IN_TARGET = (Operation.CREATE, Operation.WRITE, Operation.READ, Operation.ALTER, Operation.ALTER_CONFIGS)
QUEUE = {"partitions": 1, "queues": True, "keyless": True, "cleanup": "settled", "cleanup_groups": ["workers"]}
ENDED = {"ended_topic": "ended"}
REDRIVE = {"redrive_topic": "dead", "redrive_attempts": "3"}


@pytest.fixture
async def world(monkeypatch):
    """The user "mirror" has the documented rights on the topic "t". ``admin`` is the target's administrator."""
    monkeypatch.setattr(jobs, "REFUSED_S", 0.05)
    monkeypatch.setattr(jobs, "RETRY_S", 0.05)
    async with AsyncExitStack() as stack:
        brokers = [await stack.enter_async_context(Broker(groups=1, admin_password=PASSWORD)) for _ in range(2)]

        def connect(broker, user):
            return stack.enter_async_context(corgi.connect(broker.servers, user=user, password=PASSWORD))

        source, admin = [await connect(broker, "admin") for broker in brokers]
        for mq, rights in ((source, IN_SOURCE), (admin, IN_TARGET)):
            await mq.users.add("mirror", password=PASSWORD, groups=["*"])
            await allow(mq, "t", *rights)
        found = MirrorFixture(brokers, [source, await connect(brokers[1], "mirror")], native=True)
        found.login = Login(None, "SCRAM-SHA-512", "mirror", PASSWORD)
        found.admin = admin
        yield found


async def allow(mq, topic, *operations):
    rules = [Rule("mirror", True, operation, Kind.TOPIC, topic) for operation in operations]
    await _change(mq._shell, *_rule_edits("grant", rules))


async def copied_settings(world, wanted):
    """Wait until the copy has exactly these of the settings that name other topics, and the rest are reported."""

    async def check():
        config = (await world.admin.topics.describe("t")).config
        state = await world.state("t")
        reported = " ".join(state.notes)
        source = (await world.source.topics.describe("t")).config
        omitted = {key for key in (*ENDED, *REDRIVE) if key in source and key not in wanted}
        return (
            state.protected
            and {key: config[key] for key in (*ENDED, *REDRIVE) if key in config} == wanted
            and {key for key in (*ENDED, *REDRIVE) if key in reported} == omitted
        )

    await eventually(partial(false_on_error, check))


async def test_denied_settings_are_omitted_until_they_are_allowed(world):
    await world.source.topics.create("t", **QUEUE, **ENDED, **REDRIVE)
    await world.source.publish("t", b"job")
    async with world.mirror("t"):
        await world.caught_up("t")
        await copied_settings(world, {})
        await world.heard("ended_topic=ended: setting it needs Write on the topic ended in this cluster")
        await allow(world.admin, "dead", Operation.WRITE)
        await copied_settings(world, REDRIVE)
        await allow(world.admin, "ended", Operation.WRITE)
        await copied_settings(world, ENDED | REDRIVE)


async def test_denied_setting_holds_back_no_other_change(world):
    await allow(world.admin, "earlier", Operation.WRITE)
    await world.source.topics.create("t", **QUEUE, ended_topic="earlier")
    await world.copy("t")
    await world.source.topics.alter("t", retention_ms=3_600_000, **ENDED)
    async with world.mirror("t"):
        await copied_settings(world, {})
    assert (await world.admin.topics.describe("t")).config["retention_ms"] == "3600000"


@pytest.mark.parametrize("as_admin", [False, True])
async def test_promotion_sets_a_denied_setting_or_warns(world, as_admin):
    await world.source.topics.create("t", **QUEUE, **ENDED)
    async with world.mirror("t"):
        await copied_settings(world, {})
    if as_admin:
        world.target = world.admin
    done = await world.promote()
    assert (done.topics, done.problems) == (["t"], [])
    assert any("ended_topic" in warning for warning in done.warnings) != as_admin
    assert ("ended_topic" in (await world.admin.topics.describe("t")).config) == as_admin


@pytest.mark.parametrize(
    ("in_source", "in_target"),
    [
        pytest.param(IN_SOURCE, (), id="no Create"),
        pytest.param(IN_SOURCE, (Operation.CREATE, Operation.DESCRIBE), id="no Write"),
        pytest.param((Operation.DESCRIBE_CONFIGS, Operation.DESCRIBE), IN_TARGET, id="no Read"),
    ],
)
async def test_denied_topic_stops_no_other(world, in_source, in_target):
    await allow(world.source, "denied", *in_source)
    if in_target:
        await allow(world.admin, "denied", *in_target)
    for name in ("denied", "t"):
        await world.source.topics.create(name, partitions=1)
        await world.fill(name, 2)
    await world.commit("g", 1)
    async with world.mirror(stall_s=0.05):
        await world.caught_up("t")
        await world.has_offsets("g", {0: 1})
        assert not any(topic.protected for topic in await world.admin.mirrors() if topic.name == "denied")
        await allow(world.source, "denied", *IN_SOURCE)
        await allow(world.admin, "denied", *IN_TARGET)
        await world.caught_up("denied")


async def test_denied_copy_leaves_the_others_protected(world):
    await allow(world.source, "denied", *IN_SOURCE)
    await allow(world.admin, "denied", *IN_TARGET)
    for name in ("denied", "t"):
        await world.source.topics.create(name, partitions=1)
        await world.fill(name, 2)
    async with world.mirror():
        await world.caught_up("denied")
        await world.caught_up("t")
    rule = Rule("mirror", True, Operation.WRITE, Kind.TOPIC, "denied")
    await _change(world.admin._shell, *_rule_edits("revoke", [rule]))

    async def has_expected_status():
        found = {topic.name: topic for topic in await world.admin.mirrors()}
        is_reported = "cannot write its copy" in " ".join(found["denied"].warnings)
        return is_reported and found["t"].protected and not found["denied"].protected

    async with world.mirror():
        await eventually(has_expected_status)
