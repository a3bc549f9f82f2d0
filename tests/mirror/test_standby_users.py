"""A standby follows the users of its primary, and keeps its own."""

import asyncio
from contextlib import AsyncExitStack

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from mirror_fixture import FAST
from msgspec.structs import replace

import corgi
from corgi.base.auth import directory as limits
from corgi.base.auth.access import Kind, Operation
from corgi.base.auth.credentials import new_credentials
from corgi.base.auth.directory import EMPTY, Directory, Edit, Origin, Removal, RuleRecord, UserCopy, UserRecord
from corgi.base.levels import Level
from corgi.core.state.metadata.directory import Change, changed, merged, sections
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.kafka.connection import Login
from corgi.mirror.kafka.source import KafkaSource
from corgi.mirror.target import Target
from corgi.mirror.user_directory import UserDirectory
from corgi.mirror.users import UserCopier, follow_users, plan_users
from corgi.testing.embedded import Broker
from corgi.wire.user_messages import ReadUsersReply
from waiting import eventually

pytestmark = pytest.mark.long


EAST, WEST = "the password of east", "the password of west"


class Clusters:
    def __init__(self, brokers, clients):
        self.east_broker, self.west_broker = brokers
        self.east, self.west = clients
        self.warnings = []

    async def copy(self):
        """Copy once with a new copier, as after a restart of the mirror."""
        await UserCopier(UserDirectory(self.east._shell), UserDirectory(self.west._shell), self.warnings.append).copy()

    async def accepts(self, **login):
        try:
            async with corgi.connect(self.west_broker.servers, **login) as mq:
                await mq.whoami()
        except corgi.CorgiError as error:
            if error.code != "authentication-failed":
                raise
            return False
        return True

    async def names(self):
        return [user.name for user in await self.west.users.list()]


@pytest.fixture
async def both():
    async with AsyncExitStack() as stack:
        brokers = [await stack.enter_async_context(Broker(groups=1, admin_password=one)) for one in (EAST, WEST)]
        clients = [
            await stack.enter_async_context(corgi.connect(broker.servers, user="admin", password=password))
            for broker, password in zip(brokers, (EAST, WEST), strict=True)
        ]
        yield Clusters(brokers, clients)


async def test_lockout_follows_with_and_without_a_user_for_the_subject(both):
    await both.east.users.add("oidc:corp:user:ada", publish="orders")
    for subject in ("ada", "bob"):
        await both.east.users.lock_out(f"oidc:corp:user:{subject}")

    async def locked_out():
        await both.copy()
        rules = (await UserDirectory(both.west._shell).read(fresh=True)).rules
        return {rule.user.rpartition(":")[2] for rule in rules if not rule.allow}

    assert await locked_out() == {"ada", "bob"}
    await both.east.users.unlock("oidc:corp:user:bob")
    assert await locked_out() == {"ada"}


async def test_passwords_roles_quotas_and_removals_follow(both):
    east, west = both.east, both.west
    await west.users.add("local", password=WEST, publish="local")
    await east.users.add("shop", password="first", publish="orders", consume="pay.*", connections=5)
    await east.users.add("ops", admin=True)
    await both.copy()
    assert await both.accepts(user="shop", password="first")
    assert [await west.users.describe(name) for name in ("ops", "shop")] == (await east.users.list())[1:]

    await east.users.set_password("shop", "second")
    await east.users.revoke("shop", publish="orders")
    await east.users.set_quota("shop", connections=0, bytes_per_s=4096)
    await east.users.remove("ops")
    await both.copy()
    assert await west.users.describe("shop") == await east.users.describe("shop")
    assert [await both.accepts(user="shop", password=one) for one in ("first", "second")] == [False, True]
    assert await both.names() == ["admin", "local", "shop"]
    assert await both.accepts(user="admin", password=WEST)
    assert all(one.endswith("configuration file: admin") for one in both.warnings)

    audit = await west.users.audit()
    await both.copy()
    assert await west.users.audit() == audit, "nothing is written while nothing changes"
    assert "$" not in repr(audit)


async def test_old_password_is_copied_and_dropped(both):
    async def accepted():
        await both.copy()
        return [one for one in ("first", "second") if await both.accepts(user="shop", password=one)]

    await both.east.users.add("shop", password="first")
    await both.east.users.set_password("shop", "second", keep_old=True)
    assert await accepted() == ["first", "second"]
    await both.east.users.drop_old_password("shop")
    assert await accepted() == ["second"]


async def test_tokens_of_the_standby_last_until_the_source_ends_the_sessions(both):
    await both.east.users.add("shop", password="first")
    east_token = await both.east.tokens.create("shop")
    await both.copy()
    assert "tokens are not copied; create tokens in this cluster for: shop" in both.warnings
    assert not await both.accepts(token=east_token.secret)
    west_token = await both.west.tokens.create("shop")
    await both.east.users.set_password("shop", "second", keep_old=True)
    await both.copy()
    assert await both.accepts(token=west_token.secret)
    await both.east.users.set_password("shop", "third")
    await both.copy()
    assert not await both.accepts(token=west_token.secret)


@pytest.mark.parametrize("where", ["the source", "this cluster"])
async def test_follower_retries_until_its_user_is_an_administrator(both, where):
    admin, broker = (both.east, both.east_broker) if where == "the source" else (both.west, both.west_broker)
    await admin.users.add("mirror", password=EAST, monitor=True)
    await both.east.users.add("shop")
    async with corgi.connect(broker.servers, user="mirror", password=EAST) as mq, asyncio.TaskGroup() as tasks:
        east, west = (mq, both.west) if where == "the source" else (both.east, mq)
        pace = type(FAST)(topics_s=0.02)
        task = tasks.create_task(follow_users(CorgiSource(east, ""), Target(west._shell), pace, both.warnings.append))

        async def warned():
            return both.warnings

        async def copied():
            return "shop" in await both.names()

        await eventually(warned)
        assert both.warnings[0] == f"users cannot be copied: in {where}, the mirror's user must be an administrator"
        with pytest.raises(corgi.CorgiError, match="permission-denied"):
            await UserDirectory(mq._shell).write(UserCopy(Origin("east", 1), (UserRecord("boss", admin=True),)))
        await admin.users.grant("mirror", admin=True)
        await eventually(copied)
        task.cancel()


async def test_invalid_copies_are_refused_and_store_nothing(both):
    origin, directory = Origin("east", 1), UserDirectory(both.west._shell)
    cases = [
        UserCopy(origin),
        UserCopy(Origin("", 1), (UserRecord("a"),)),
        UserCopy(origin, (UserRecord("a", ("a secret",)),)),
        UserCopy(origin, (UserRecord("a", old_credentials=("a secret",)),)),
        UserCopy(origin, (UserRecord("a", old_credentials=(str(new_credentials(b"old", bytes)[0]),)),)),
        UserCopy(origin, (UserRecord("a", connections=-1),)),
        UserCopy(origin, (UserRecord("a", since=2),)),
        UserCopy(origin, (UserRecord("*"),)),
        UserCopy(origin, (UserRecord("a"),) * (limits.COPIED_USERS_MAX + 1)),
        UserCopy(origin, removed=(("a", Removal(1, (99,))),)),
        UserCopy(origin, granted=(RuleRecord("a", True, 99, 2, "t"),)),
    ]
    for copy in cases:
        with pytest.raises(corgi.CorgiError, match="invalid-argument") as caught:
            await directory.write(copy)
        assert "a secret" not in str(caught.value)
    for copy in (UserCopy(origin, (UserRecord("admin"),)), UserCopy(origin, removed=(("admin", Removal(1)),))):
        with pytest.raises(corgi.CorgiError, match="user-exists"):
            await directory.write(copy)
    assert await both.names() == ["admin"]


async def test_kafka_source_is_reported():
    warnings = []
    await follow_users(KafkaSource("127.0.0.1:1", Login()), None, FAST, warnings.append)
    assert warnings == ["users cannot be copied: the source is not a Corgi cluster"]


def rule(user, name="t", *, allow=True):
    return RuleRecord(user, allow, int(Operation.READ), int(Kind.TOPIC), name)


def edited(directory, *edits, now_ms=0):
    return changed(directory, Change(edits), now_ms)


def plan(source, target, history="east", caller="mirror"):
    wanted, present = (
        ReadUsersReply(one.version, tuple(one.users.values()), one.rules, one.removed, one.followed)
        for one in (source, target)
    )
    return plan_users(history, wanted, present, caller)


def followed(source, target, history="east", caller="mirror", now_ms=0):
    """Apply a plan, each step twice as after a lost reply, and check that nothing remains to be done."""
    for step in plan(source, target, history, caller).steps:
        for _ in range(2):
            target = changed(target, Change(copy=step), now_ms)
    assert plan(source, target, history, caller).steps == []
    return target


NAMES = st.sampled_from(["a", "b", "root"])
RULES = st.builds(rule, st.one_of(NAMES, st.just("*")), st.sampled_from("tu"), allow=st.booleans())
EDITS = st.one_of(
    st.builds(Edit, st.sampled_from(["add-user", "update-user"]), NAMES, st.tuples(st.text("xy")), st.booleans()),
    st.builds(Edit, st.sampled_from(["remove-user", "end-sessions"]), NAMES),
    st.builds(Edit, st.sampled_from(["grant", "revoke"]), rules=st.tuples(RULES)),
)


@given(st.lists(st.lists(EDITS, max_size=6), max_size=6))
def test_any_history_is_followed_and_own_users_stay(rounds):
    own_rules = (rule("*", "own"), rule("local"), rule("root", "own"))
    own = edited(EMPTY, Edit("add-user", "root", admin=True), Edit("add-user", "local"), Edit("grant", rules=own_rules))
    source, target = EMPTY, own
    for edits in rounds:
        for edit in edits:
            if edit.action in ("grant", "revoke") or (edit.user in source.users) != (edit.action == "add-user"):
                source = edited(source, edit)
        target = followed(source, target)
        expected = {**source.users, **own.users}
        assert {name: (one.credentials, one.admin) for name, one in target.users.items()} == {
            name: (one.credentials, one.admin) for name, one in expected.items()
        }
        assert set(target.rules) == {*own_rules, *[one for one in source.rules if one.user != "root"]}


def test_own_user_with_a_name_that_the_source_once_used_stays():
    source = edited(edited(EMPTY, Edit("add-user", "ops")), Edit("remove-user", "ops"))
    assert "ops" in followed(source, edited(EMPTY, Edit("add-user", "ops"))).users


def test_copied_user_that_the_mirror_logs_in_as_is_left_alone():
    source = edited(EMPTY, Edit("add-user", "ops", ("old",), admin=True))
    target = followed(source, EMPTY)
    for edit in (Edit("update-user", "ops", ("new",), admin=False), Edit("remove-user", "ops")):
        steps, [omission] = plan(edited(source, edit), target, caller="ops")
        assert (steps, omission[-5:]) == ([], ": ops")


def test_sources_leave_each_others_users_alone():
    target = followed(edited(EMPTY, Edit("add-user", "a", ("east",)), Edit("add-user", "b")), EMPTY)
    north = edited(EMPTY, Edit("add-user", "a", ("north",)))
    assert followed(north, target, "north").users == target.users
    assert "copied from another cluster" in plan(north, target, "north").omissions[0]


def test_older_version_cannot_bring_back_a_password():
    old = edited(EMPTY, Edit("add-user", "a", ("old",)))
    [late] = plan(old, EMPTY).steps
    target = followed(edited(old, Edit("update-user", "a", ("new",))), EMPTY)
    with pytest.raises(corgi.CorgiError, match="mirror-conflict"):
        changed(target, Change(copy=late), 0)
    with pytest.raises(corgi.CorgiError, match="mirror-conflict"):
        plan(old, target)


def test_former_users_keep_their_namespaces_and_certificates_apart():
    namespace = RuleRecord("shop.eu", True, int(Operation.READ), int(Kind.GROUP), "shop.eu.", prefix=True)
    source = edited(EMPTY, Edit("add-user", "shop.eu"), Edit("grant", rules=(namespace,)))
    early = followed(source, EMPTY)
    source = edited(source, Edit("remove-user", "shop.eu"), now_ms=500)
    targets = [followed(source, target, now_ms=900) for target in (EMPTY, early)]
    assert [target.removed for target in targets] == [source.removed] * 2
    source = edited(source, Edit("add-user", "shop.eu"), now_ms=600)
    assert {followed(source, one, now_ms=950).users["shop.eu"].since for one in (EMPTY, early, *targets)} == {500}


def test_large_directory_is_copied_in_steps_and_survives_a_snapshot():
    names = [f"u{number}" for number in range(250)]
    rules = [rule(name, topic, allow=topic == "t") for name in ("*", *names) for topic in "tuvw"]
    source = edited(EMPTY, *[Edit("add-user", name) for name in names], Edit("grant", rules=tuple(rules)))
    target, restored = followed(source, EMPTY), EMPTY
    for piece in sections(target):
        restored = merged(restored, msgspec.msgpack.decode(piece, type=Directory))
    assert restored == target
    assert (set(target.rules), len(target.followed["east"].rules)) == (set(rules), 4)


def test_full_tables_refuse_additions_after_the_restrictions(monkeypatch):
    source = edited(EMPTY, Edit("add-user", "a", ("old",)))
    target = followed(source, edited(EMPTY, Edit("add-user", "local")))
    source = edited(
        source, Edit("add-user", "b"), Edit("update-user", "a", ("new",)), Edit("grant", rules=(rule("*"),))
    )
    for name, limit in (("USERS_MAX", 2), ("SHARED_RULES_MAX", 0), ("SOURCES_MAX", 1)):
        monkeypatch.setattr(limits, name, limit)
    first, *others = plan(source, target).steps
    target = changed(target, Change(copy=first), 0)
    assert (target.users["a"].credentials, len(others)) == (("new",), 2)
    for step in others:
        with pytest.raises(corgi.CorgiError, match="directory-full"):
            changed(target, Change(copy=step), 0)
    assert list(changed(target, Change(copy=UserCopy(Origin("north", 1))), 0).followed) == ["north"]


def test_copy_is_ignored_below_level_5_as_in_earlier_releases():
    copy = UserCopy(Origin("east", 1), (UserRecord("a"),))
    assert changed(EMPTY, Change(copy=copy), 0, Level(4)) is EMPTY
    assert changed(EMPTY, Change(copy=copy), 0, Level(5)).users == {"a": replace(copy.users[0], origin=copy.origin)}
