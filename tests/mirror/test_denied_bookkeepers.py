"""A mirror whose user has rights on a consumer group, but not on the bookkeeper that this implies."""

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
from mirror_fixture import MirrorFixture, committed, false_on_error

import corgi
from corgi.base.auth.access import Access, Kind, Operation, Rule
from corgi.base.auth.credentials import new_credentials
from corgi.base.auth.security import Security, User
from corgi.base.mirroring.mirrors import WITHOUT_BOOKKEEPER
from corgi.cli.main import main
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.kafka.connection import Login
from corgi.mirror.source import Groups
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

PASSWORD = "correct horse battery"
DEAD = "t.dead.billing"
BOOKKEEPER = "billing.replay"


def file_users(on_bookkeeper: Operation | None) -> Security:
    """Return the users of a configuration file, who derive no rights."""
    credentials = {one.mechanism: one for one in new_credentials(PASSWORD.encode(), secrets.token_bytes)}
    rules = [Rule("mirror", True, Operation.ALL, Kind.TOPIC, "*")]
    rules += [Rule("mirror", True, Operation.READ, Kind.GROUP, name) for name in ("billing", "mail", "mail.replay")]
    if on_bookkeeper is not None:
        rules.append(Rule("mirror", True, on_bookkeeper, Kind.GROUP, BOOKKEEPER))
    users = [User("admin", credentials, superuser=True), User("mirror", credentials)]
    return Security(users, access=Access(rules, ["admin"]), native="required")


@asynccontextmanager
async def clusters(
    in_source: Operation | None, in_target: Operation | None
) -> AsyncIterator[tuple[MirrorFixture, corgi.Corgi]]:
    """Yield two consumer groups with a resolved letter each, and the target's administrator."""
    async with AsyncExitStack() as stack:
        brokers = [Broker(groups=1), Broker(groups=1)]
        for broker, operation in zip(brokers, (in_source, in_target), strict=True):
            broker._security = file_users(operation)
            await stack.enter_async_context(broker)
        source, target, admin = [
            await stack.enter_async_context(corgi.connect(brokers[at].servers, user=user, password=PASSWORD))
            for at, user in ((0, "admin"), (1, "mirror"), (1, "admin"))
        ]
        world = MirrorFixture(brokers, [source, target], native=True)
        world.login = Login(None, "SCRAM-SHA-512", "mirror", PASSWORD)
        for topic, group in (("t", "billing"), (DEAD, BOOKKEEPER), ("t.dead.mail", "mail.replay")):
            await source.topics.create(topic, partitions=1)
            await world.fill(topic, 2)
            await world.commit(group, 1, topic)
        yield world, admin


async def check_mirror(world: MirrorFixture, admin: corgi.Corgi, *, is_noted: bool) -> None:
    async def is_protected() -> bool:
        topics = await admin.mirrors()
        noted = [topic.name for topic in topics if any("resolved" in note for note in topic.notes)]
        return [topic.protected for topic in topics] == [True] * 3 and noted == [DEAD] * is_noted

    async with world.mirror(groups="billing|mail"):
        await world.has_offsets("billing", {0: 1})
        await world.has_offsets("mail.replay", {0: 1})
        await eventually(partial(false_on_error, is_protected))
        status = ["mirror", "status", "--cluster", f"corgi://mirror@{world.target_broker.servers}"]
        assert await asyncio.to_thread(main, status) == 0
    assert any(BOOKKEEPER in line for line in world.said) == is_noted
    await world.commit("billing", 2)
    promotion = await world.promote(catch_up_s=PATIENCE_S)
    assert promotion.problems == []
    assert [BOOKKEEPER in note for note in promotion.notes] == [True] * is_noted
    assert await committed(admin, "billing") == {0: 2}
    assert BOOKKEEPER not in [group.name for group in await admin.groups.list()]
    assert WITHOUT_BOOKKEEPER not in (await admin.topics.describe(DEAD)).config


@pytest.fixture(autouse=True)
def password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CORGI_PASSWORD", PASSWORD)


@pytest.mark.parametrize("in_target", [None, Operation.DESCRIBE])
async def test_bookkeeper_denied_in_the_target_is_a_note(in_target: Operation | None) -> None:
    async with clusters(Operation.READ, in_target) as (world, admin):
        await check_mirror(world, admin, is_noted=True)


async def test_bookkeeper_hidden_in_the_source_stops_nothing() -> None:
    async with clusters(None, None) as (world, admin):
        await check_mirror(world, admin, is_noted=False)


async def test_listed_bookkeeper_denied_in_the_source_is_a_note(monkeypatch: pytest.MonkeyPatch) -> None:
    """Kafka lists all consumer groups to a user with Describe on the cluster."""

    async def all_groups(_: CorgiSource) -> Groups:
        return Groups(["billing", BOOKKEEPER, "mail.replay"], [])

    monkeypatch.setattr(CorgiSource, "groups", all_groups)
    async with clusters(None, Operation.READ) as (world, admin):
        await check_mirror(world, admin, is_noted=True)


async def test_bookkeeper_selected_by_name_needs_its_rights() -> None:
    async with clusters(Operation.READ, None) as (world, admin), world.mirror(groups="billing.*"):
        await world.heard("offsets cannot be copied")
        assert not any(topic.healthy for topic in await admin.mirrors())
