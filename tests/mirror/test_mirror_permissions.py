"""The permissions that a mirror needs in its source and its target."""

from contextlib import AsyncExitStack
from functools import partial

import pytest
from mirror_fixture import MirrorFixture, false_on_error
from standby_support import job_state_of, take

import corgi
from corgi.base.auth.access import Kind, Operation, Rule
from corgi.base.ids import TopicId
from corgi.base.jobs.declarations import Declared, Origin
from corgi.base.jobs.queue_controls import Controls
from corgi.base.mirroring.job_state import CopiedSchedule, CopiedTimer, GroupControls, JobEntry, Progress
from corgi.base.mirroring.mirrors import CopiedCursor, Finding, MirrorEntry, MirrorOverview, MirrorReport
from corgi.base.records import encode_batch
from corgi.client.admin.users import _change, _rule_edits
from corgi.mirror import jobs, unread
from corgi.mirror.kafka.connection import Login
from corgi.mirror.target import Target, Write
from corgi.testing.embedded import Broker
from waiting import eventually

pytestmark = pytest.mark.long


PASSWORD = "correct horse battery"


async def test_writes_need_write_alter_and_the_consumer_group() -> None:
    async with (
        Broker(groups=1, admin_password=PASSWORD) as broker,
        corgi.connect(broker.servers, user="admin", password=PASSWORD) as admin,
    ):
        await Target(admin._shell).create("t", 1, {"mirror": "following"}, -1)
        info = (await Target(admin._shell).topics())["t"]
        plain = Write(0, MirrorEntry(TopicId(info.topic), 0))
        offsets = Write(0, MirrorEntry(info.topic, 0, round=0, cursors=(CopiedCursor("g", 0, 0),)))
        await admin.users.add("mirror", password=PASSWORD)
        async with corgi.connect(broker.servers, user="mirror", password=PASSWORD) as mq:
            target = Target(mq._shell)

            async def allowed() -> list[bool]:
                errors = [(await target.write([write]))[0] for write in (plain, offsets)]
                assert {error.code for error in errors if error} <= {"permission-denied"}
                return [error is None for error in errors]

            assert await mq.mirrors() == []
            with pytest.raises(corgi.CorgiError, match="permission-denied"):
                await target.describe([(info, 0)])
            await admin.users.grant("mirror", publish=["t"])
            assert await allowed() == [False, False]
            with pytest.raises(corgi.CorgiError, match="permission-denied"):
                await target.describe([(info, 0)], ["g"])
            with pytest.raises(corgi.CorgiError, match="permission-denied"):
                await target.alter("t", 0, {"mirror": "promoted"})
            await _change(admin._shell, *_rule_edits("grant", [Rule("mirror", True, Operation.ALTER, Kind.TOPIC, "t")]))
            assert await allowed() == [True, False]
            await admin.users.grant("mirror", groups=["g"])
            assert await allowed() == [True, True]


@pytest.fixture
async def secured():
    """Yield an administrator, the user "mirror" who may publish to and read the topic "t", and that topic."""
    async with (
        Broker(groups=1, admin_password=PASSWORD) as broker,
        corgi.connect(broker.servers, user="admin", password=PASSWORD) as admin,
    ):
        await Target(admin._shell).create("t", 1, {"mirror": "following", "mirror_source": "corgi://primary:1"}, -1)
        await admin.users.add("mirror", password=PASSWORD)
        await allow(admin, Operation.WRITE, Operation.READ)
        async with corgi.connect(broker.servers, user="mirror", password=PASSWORD) as mq:
            yield admin, mq, (await Target(admin._shell).topics())["t"]


async def allow(admin, *operations, topic="t"):
    await _change(
        admin._shell, *_rule_edits("grant", [Rule("mirror", True, one, Kind.TOPIC, topic) for one in operations])
    )


async def write_jobs(admin, mq, info, *items):
    [copy] = (await Target(admin._shell).describe([(info, 0)])).values()
    [error] = await Target(mq._shell).write_jobs(0, [JobEntry(info.topic, 0, copy.jobs_round, 1, items)])
    return error.code if error else ""


async def read_jobs(mq, info):
    pages = Target(mq._shell).job_feed(0).read([(info.topic, 0)], [(info.topic, 0)], confirm=True)
    return [item async for page in pages for _, _, item in page.changes]


async def test_job_state_needs_alter_and_hides_other_consumer_groups(secured):
    admin, mq, info = secured
    paused = GroupControls("g", Controls(paused=True))
    assert await write_jobs(admin, mq, info) == "permission-denied"
    with pytest.raises(corgi.CorgiError, match="permission-denied"):
        await read_jobs(mq, info)
    await allow(admin, Operation.ALTER)
    assert await write_jobs(admin, mq, info, paused) == "permission-denied"
    assert await write_jobs(admin, admin, info, paused) == ""
    assert await read_jobs(mq, info) == []
    await admin.users.grant("mirror", groups=["g"])
    assert await write_jobs(admin, mq, info, paused) == ""
    assert paused in await read_jobs(mq, info)


async def test_only_an_administrator_keeps_the_owner_of_a_schedule(secured):
    admin, mq, info = secured
    await allow(admin, Operation.ALTER)
    await admin.users.add("ann", password=PASSWORD)
    batch = encode_batch([(None, b"tick", (), 0)])
    cases = [(admin, "ann", 1), (admin, "stranger", 1), (mq, "admin", 1), (admin, "removed", 0)]
    for name, (client, owner, version) in zip("abcd", cases, strict=True):
        schedule = CopiedSchedule(name, batch, "* * * * *", "UTC", owner=owner, owner_version=version)
        assert await write_jobs(admin, client, info, schedule) == ""
    found = [(one.owner, one.owner_version) for one in await read_jobs(admin, info)]
    assert found == [("ann", 0), ("admin", 1), ("mirror", 1), ("removed", 0)], "ann may not publish here"


async def test_copied_schedule_keeps_the_subject_who_has_put_it(secured):
    admin, _, info = secured
    batch = encode_batch([(None, b"tick", (), 0)])
    subject = "oidc:corp:user:ada"
    schedule = CopiedSchedule("a", batch, "* * * * *", "UTC", owner="admin", owner_version=1, subject=subject)
    assert await write_jobs(admin, admin, info, schedule) == ""
    assert [one.subject for one in await read_jobs(admin, info)] == [subject]


async def test_invalid_job_state_is_refused_and_stores_nothing(secured):
    admin, _, info = secured
    cases = [
        (CopiedTimer(b"t", False, 5, b"not a batch"),),
        (CopiedTimer(b"n" * 55, True),),
        (CopiedTimer(b"\0name\0of another topic", False),),
        (CopiedSchedule("s", encode_batch([(None, b"", (), 0)] * 2)),),
        (GroupControls("g", Controls(rate="fast")),),
        (GroupControls("g", Controls(partitions=0)),),
        (GroupControls("g", Controls(), Declared((("speed", Origin.UNKNOWN),))),),
        (GroupControls("g", Controls(), Declared(known=(b"too long for a fingerprint",))),),
        (Progress("", 0, 1, None),),
        (CopiedTimer(b"t", False),) * 3_000,
    ]
    codes = [await write_jobs(admin, admin, info, *items) for items in cases]
    assert codes == ["corrupt-batch"] + ["invalid-argument"] * 9
    assert await read_jobs(admin, info) == []


async def test_status_hides_names_that_the_user_may_not_describe(secured):
    admin, mq, info = secured
    overview = MirrorOverview((Finding("secret", "missing"),), (Finding("private", "unreadable"),))
    report = MirrorReport("m", groups=(Finding("g", "following"), Finding("other", "following")), overview=overview)
    assert await Target(admin._shell).write([Write(0, MirrorEntry(info.topic, 0, report=report))]) == [None]
    await admin.users.grant("mirror", groups=["g"])
    seen = [{one.name: [g.name for g in one.groups] for one in await client.mirrors()} for client in (admin, mq)]
    assert seen == [{"secret": [], "t": ["g", "other", "private"]}, {"t": ["g"]}]


async def test_large_reports_take_several_replies_and_larger_ones_are_refused(secured):
    admin, _, _ = secured
    target = Target(admin._shell)
    groups = tuple([Finding(f"{number:0400}", "following") for number in range(400)])
    for name in "abcde":
        await target.create(name, 1, {"mirror": "following"}, -1)
        entry = partial(MirrorEntry, (await target.topics())[name].topic, 0)
        assert await target.write([Write(0, entry(report=MirrorReport("m", groups=groups[:300])))]) == [None]
    [error] = await target.write([Write(0, entry(report=MirrorReport("m", groups=groups)))])
    assert error.code == "invalid-argument"
    assert [len(one.groups) for one in await admin.mirrors()] == [300] * 5 + [0]


@pytest.fixture
async def standby():
    """Yield two clusters, whose mirror logs in to both as "mirror". That user has no rights in the source yet."""
    async with AsyncExitStack() as stack:
        brokers = [await stack.enter_async_context(Broker(groups=1, admin_password=PASSWORD)) for _ in range(2)]

        def connect(broker, user):
            return stack.enter_async_context(corgi.connect(broker.servers, user=user, password=PASSWORD))

        source, target = [await connect(broker, "admin") for broker in brokers]
        for admin in (source, target):
            await admin.users.add("mirror", password=PASSWORD, groups=["*"])
        await allow(target, Operation.CREATE, Operation.WRITE, Operation.ALTER, Operation.ALTER_CONFIGS)
        await source.topics.create("t", partitions=1, queues=True, keyless=True)
        await source.publish("t", b"job")
        world = MirrorFixture(brokers, [source, await connect(brokers[1], "mirror")], native=True)
        world.login = Login(None, "SCRAM-SHA-512", "mirror", PASSWORD)
        yield world, target


async def is_healthy(world) -> bool:
    return (await world.state("t")).healthy


@pytest.mark.parametrize("lacking", ["Alter in the source", "Read in the target"])
async def test_standby_without_rights_to_job_state_is_promoted_only_by_force(standby, lacking):
    world, target = standby
    await allow(world.source, Operation.READ, Operation.DESCRIBE_CONFIGS)
    if lacking == "Read in the target":
        await allow(world.source, Operation.ALTER)
    else:
        await allow(target, Operation.READ)
    async with world.mirror():
        await eventually(partial(false_on_error, partial(is_healthy, world)))
        state = await world.state("t")
        assert (state.state, state.protected) == ("stalled", False)
        assert "job state has not been copied" in state.problem
        with pytest.raises(corgi.CorgiError, match="only --force accepts"):
            await world.promote()
        done = await world.promote(force=True, freeze=True)
    assert done.topics == ["t"]
    assert "finished jobs can run again" in done.warnings[-1]
    labels = [key for key in (await target.topics.describe("t")).config if key.startswith("label.")]
    assert labels == ["label.mirror_handover"]


async def test_copied_job_state_is_not_promoted_unverified(standby, monkeypatch):
    async def is_protected():
        return (await world.state("t")).protected

    monkeypatch.setattr(jobs, "REFUSED_S", 0.05)
    world, target = standby
    await allow(world.source, Operation.READ, Operation.DESCRIBE_CONFIGS)
    await allow(target, Operation.READ)
    async with world.mirror():
        await eventually(partial(false_on_error, partial(is_healthy, world)))
        await allow(world.source, Operation.ALTER)
        await eventually(is_protected)
    await _change(world.source._shell, *_rule_edits("revoke", [Rule("mirror", True, Operation.ALTER, Kind.TOPIC, "t")]))
    with pytest.raises(corgi.CorgiError, match=r"are not copied.*promotion-refused"):
        await world.promote()


async def test_topic_without_alter_makes_the_progress_of_others_early(standby, monkeypatch):
    async def is_protected():
        return (await world.state("t")).protected

    async def has_timer_and_pause():
        return (await target.timers.list("t")).total and (await target.queues.stats("t", group="workers")).paused

    monkeypatch.setattr(jobs, "REFUSED_S", 0.05)
    monkeypatch.setattr(jobs, "REPORT_S", 0.05)
    monkeypatch.setattr("corgi.client.admin.mirrors.EARLY_S", 0)
    world, target = standby
    reading = (Operation.READ, Operation.DESCRIBE_CONFIGS)
    await allow(world.source, *reading, Operation.ALTER)
    await allow(target, Operation.READ)
    await allow(
        target, *reading, Operation.CREATE, Operation.WRITE, Operation.ALTER, Operation.ALTER_CONFIGS, topic="u"
    )
    async with world.mirror(stall_s=0.05):
        await eventually(partial(false_on_error, is_protected))
        await world.source.topics.create("u", partitions=1)
        await allow(world.source, *reading, topic="u")
        await world.heard("is not copied")
        await take(world.source, 1, topic="t")
        await world.source.publish("t", b"later", delay="1h")
        await world.source.queues.pause("t", group="workers")
        await eventually(partial(false_on_error, has_timer_and_pause))
        assert not job_state_of(world.target_broker, "t")[1]["workers"][0]
        assert "forced promotion takes that progress back" in " ".join((await world.state("t")).warnings)
        await allow(world.source, Operation.ALTER, topic="u")
        await eventually(is_protected)


async def test_retention_that_may_not_be_checked_is_a_warning(standby, monkeypatch):
    monkeypatch.setattr(unread, "EXPIRING_MS", -7_200_000)  # every message looks old enough to be fetched
    world, _ = standby
    await allow(world.source, Operation.READ, Operation.DESCRIBE_CONFIGS)
    await world.source.topics.delete("t")
    await world.source.topics.create("t", partitions=1, retention_ms=3_600_000)
    await world.source.publish("t", b"unread")
    await world.commit("readers", 0)
    async with world.mirror():
        await world.caught_up("t")
        await world.has_offsets("readers", {0: 0})
    assert "could not be checked" in " ".join((await world.promote(force=True)).warnings)
