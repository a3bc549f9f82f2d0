"""Idle consumer groups: what counts as use, which groups are never idle, expiry, and races with returning consumers."""

from collections.abc import Callable

import pytest
from tests.broker.consumers.many_groups import ManyGroups, code

from corgi.base.ids import Offset
from corgi.broker.consumers import expiry
from corgi.broker.consumers.deletions import GroupDeletions
from corgi.broker.service.futures import Future
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer
from corgi.server.backup.old_clients import fence_old_clients
from corgi.wire import group_messages as g
from corgi.wire.filter_messages import SetFilter
from corgi.wire.messages import AlterTopic, DeleteTopic
from corgi.wire.node_messages import ConfigureCluster

pytestmark = pytest.mark.long


IDLE_MS = 5_000
DAY_MS = 86_400_000


class IdleWorld(ManyGroups):
    def wait(self, seconds: float = IDLE_MS / 1000 + 1) -> None:
        self.run(seconds, 0.1 if len(self.nodes) == 1 else 0.03)

    def idle(self) -> list[str]:
        reply = self.call(g.ListIdleGroups(IDLE_MS))
        assert not reply.error
        return sorted(one.name for one in reply.groups)

    def delete_idle(self, group: str) -> str:
        return code(self.at_coordinator(g.DeleteIdleGroup(group, IDLE_MS)).error)

    def set_expiry(self, expiry_ms: int) -> None:
        assert not self.call(ConfigureCluster({"offset_expiry_ms": str(expiry_ms)})).error

    def alter(self, **changes: str | None) -> None:
        assert not self.call(AlterTopic("t", config=changes)).error
        self.run(0.5)

    def stored_times(self) -> list[str]:
        machines = [group.machine for node in self.nodes.values() for group in node.groups]
        return [name for one in machines for name in (*one.cursors.committed_ms, *one.consumer_groups.written_ms)]


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> IdleWorld:
    monkeypatch.setattr("corgi.core.state.metadata.cluster_settings.EXPIRY_MS_MIN", 1)
    monkeypatch.setattr(expiry, "CHECK_S", 0.1)
    return IdleWorld()


def test_idle_time_starts_when_the_last_member_leaves(world: IdleWorld) -> None:
    assert world.kafka_commit("native") == world.kafka_commit("classic") == world.join("native") == ""
    joined = world.result(world.start_classic_join("classic"))
    world.wait()
    assert (world.idle(), world.delete_idle("native")) == ([], "group-not-empty")
    world.leave("native")
    world.classic_leave("classic", joined.member)
    assert (world.idle(), world.delete_idle("native")) == ([], "group-not-empty")
    world.wait()
    assert world.idle() == ["classic", "native"]
    assert [world.delete_idle(name) for name in ("classic", "native", "native")] == ["", "", "unknown-group"]
    assert world.names() == world.stored_times() == []


@pytest.mark.parametrize("commit", [IdleWorld.kafka_commit, IdleWorld.native_commit])
def test_commit_in_any_partition_keeps_the_group(world: IdleWorld, commit: Callable[..., str]) -> None:
    assert commit(world, "g", 0) == commit(world, "g", 1) == commit(world, "other", 0) == ""
    world.wait()
    assert commit(world, "g", 1) == ""
    assert (world.idle(), world.delete_idle("g")) == (["other"], "group-not-empty")


def test_offsets_expire_only_with_the_setting(world: IdleWorld) -> None:
    assert world.kafka_commit("old") == world.kafka_commit("member") == world.join("member") == ""
    world.wait()
    assert world.names() == ["member", "old"]
    assert world.kafka_commit("committer") == ""
    world.set_expiry(IDLE_MS)
    for _ in range(4):
        world.wait(2.0)
        assert world.kafka_commit("committer", 1) == ""
    assert world.names() == ["committer", "member"]
    assert len(world.call(g.Cursors("committer")).cursors) == 2
    world.set_expiry(-1)
    world.wait()
    assert world.names() == ["committer", "member"]


def test_members_that_died_with_their_coordinator_expire(world: IdleWorld) -> None:
    assert not world.at_coordinator(g.GroupHeartbeat("g", "m", 0, ("t",), session_ms=1_000)).error
    member = world.leader()
    world.kill(member)
    world.start(member)
    world.run(1.0)
    world.elect_leaders()
    world.set_expiry(2_000)
    world.wait()
    assert world.names() == []


def test_clock_step_expires_nothing(world: IdleWorld) -> None:
    world.set_expiry(DAY_MS)
    assert world.kafka_commit("g") == ""
    world.clock.offset_ms += 30 * DAY_MS
    world.wait(2.0)
    assert world.kafka_commit("other") == ""
    assert (world.idle(), world.names()) == ([], ["g", "other"])


def test_groups_with_jobs_letters_or_settings_are_never_idle(world: IdleWorld) -> None:
    jobs = world.create_topic("jobs", config={"queues": "true", "cleanup": "settled", "cleanup_groups": "workers"})
    for group, topic in (("workers", jobs), ("g.replay", "t.dead.g"), ("retries", "t.retry.retries")):
        assert world.kafka_commit(group, topic=world.create_topic(topic) if isinstance(topic, str) else None) == ""
    assert not world.at_coordinator(g.ResetGroup("workers", ((jobs, 0, Offset(0)),))).error
    for group in ("filtered", "sharing", "configured", "plain"):
        assert world.kafka_commit(group) == ""
    assert not world.call(SetFilter("filtered", "jobs", '{"type":"a"}')).error
    assert world.share_join("sharing") == ""
    node = world.coordinator("configured")
    configuring = node.services.group_configs.configure("configured", {"share.auto.offset.reset": "earliest"})
    world.result(node.driver.start(configuring))
    kept = ["configured", "filtered", "g.replay", "retries", "sharing", "workers"]
    world.wait()
    assert world.idle() == ["plain"]
    assert {world.delete_idle(name) for name in kept} == {"group-not-empty"}
    world.set_expiry(IDLE_MS)
    world.wait(2.0)
    assert world.names() == kept


def test_idle_time_starts_again_after_a_freeze(world: IdleWorld) -> None:
    assert world.kafka_commit("g") == ""
    world.alter(freeze="frozen")
    world.wait()
    assert (world.idle(), world.delete_idle("g")) == ([], "group-not-empty")
    world.alter(freeze=None)
    assert world.idle() == []
    world.wait()
    assert world.idle() == ["g"]


def test_idle_time_starts_again_after_a_restore(world: IdleWorld) -> None:
    assert world.kafka_commit("g") == ""
    world.wait()
    assert world.kafka_commit("other") == ""
    for group in world.coordinator("g").groups:
        fence_old_clients(group.machine)
    assert world.idle() == []


def test_snapshot_has_the_times_of_use(world: IdleWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.core.state.snapshots.snapshot.PIECE", 2)
    for name in "abcde":
        assert world.kafka_commit(name) == world.join(name) == ""
    for group in world.coordinator("a").groups:
        restorer = Restorer(group.id, group.machine.groups)
        for kind, chunks in Capture(group.machine).sections():
            restorer.take(kind, memoryview(b"".join(chunks)))
        assert restorer.state.cursors.committed_ms == group.machine.cursors.committed_ms
        assert fingerprint(restorer.state.consumer_groups) == fingerprint(group.machine.consumer_groups)


def pause_before(monkeypatch: pytest.MonkeyPatch, step: str) -> Future[None]:
    """Make deletions wait before one of their steps, until the result is resolved."""
    resumed: Future[None] = Future()
    original = getattr(GroupDeletions, step)

    async def paused(*arguments: object, **options: object) -> None:
        await resumed
        await original(*arguments, **options)

    monkeypatch.setattr(GroupDeletions, step, paused)
    return resumed


@pytest.mark.parametrize("use", [IdleWorld.native_commit, IdleWorld.kafka_commit, IdleWorld.join])
def test_consumer_that_returns_before_the_fence_keeps_its_offsets(world: IdleWorld, use, monkeypatch) -> None:
    assert world.kafka_commit("g", 0) == world.kafka_commit("g", 1) == ""
    world.wait()
    resumed = pause_before(monkeypatch, "_decide")
    world.set_expiry(IDLE_MS)
    world.wait(2.0)
    assert use(world, "g") == ""
    resumed.resolve(None)
    world.wait(2.0)
    assert [one.offset for one in world.call(g.Cursors("g")).cursors] == [0, 0]
    assert use(world, "g") == ""


def test_commit_after_the_decision_is_retried_and_kept(world: IdleWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    assert world.kafka_commit("g") == ""
    world.wait()
    resumed = pause_before(monkeypatch, "_complete")
    world.set_expiry(IDLE_MS)
    world.wait(2.0)
    assert (world.native_commit("g"), world.kafka_commit("g")) == ("unsettled", "not-leader")
    resumed.resolve(None)
    world.wait(2.0)
    assert world.names() == []
    assert (world.native_commit("g"), world.names()) == ("", ["g"])


def test_removing_the_setting_stops_a_running_scan(world: IdleWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    assert world.kafka_commit("a") == world.kafka_commit("b") == ""
    world.wait()
    resumed = pause_before(monkeypatch, "_complete")
    world.set_expiry(IDLE_MS)
    world.wait(2.0)
    world.set_expiry(-1)
    resumed.resolve(None)
    world.wait(2.0)
    assert len(world.names()) == 1


def test_only_records_without_offsets_expire_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "SCAN_S", 1.0)
    world = IdleWorld()
    world.create_topic("gone")
    for group, topic in (("kept", "t"), ("unused", "gone")):
        assert world.join(group, topics=[topic]) == ""
        world.leave(group)
    assert not world.call(DeleteTopic("gone")).error
    world.wait(3.0)
    assert world.names() == ["kept"]
