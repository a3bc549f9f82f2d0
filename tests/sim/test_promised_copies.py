"""A learner keeps its copy while the leader may still add it to the replica set."""

from math import inf

import pytest
from move_scene import MEMORY, Moves
from msgspec.structs import replace
from storage_scene import BUSY

from corgi.base import errors
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.broker.membership.moves import ReplicaMover
from corgi.core.paxos.node_messages import Announce
from corgi.core.state.metadata.nodes import GroupPlacement, placement_change

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def nobody_plans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReplicaMover, "_decide", lambda *_: None)


def not_yet(*_: object) -> None:
    raise CorgiError("overloaded")


class Growing(Moves):
    """Node 1 is the only replica of a group, and does not yet add node 2, which has a complete copy."""

    def __init__(self, group: int = BUSY) -> None:
        super().__init__(memory_groups=1)
        self.group = group
        self.write(1, 5, trim=False)
        self.move(group, 1)
        self.node(1).membership.replica_sets._check = not_yet
        self.plan(1, 2)
        self.run(2.0)
        assert self.holders(group) == {1, 2}

    def plan(self, *nodes: int) -> None:
        self.record(placement_change(self.group, GroupPlacement(nodes)))

    def allow_change(self) -> None:
        del self.node(1).membership.replica_sets._check

    def promise_only(self) -> None:
        """Let node 2 promise, while node 1 proposes nothing."""
        self.node(1).groups[self.group].replica.change_set = lambda _: False
        self.allow_change()
        self.run(0.5)

    def voters(self) -> set[int]:
        return set(self.node(1).groups[self.group].replica.replicas)


@pytest.mark.parametrize("lag_s", [0.5, 1.0, 2.5])
def test_late_announcement_leaves_the_group_writable(lag_s: float) -> None:
    scene = Growing()
    scene.cluster.network.lag(1, 2, lag_s)
    scene.plan(1)
    scene.run(0.15)
    scene.plan(1, 2)
    scene.allow_change()
    scene.run(8.0)
    assert scene.voters() == {1, 2}
    assert scene.try_write(1) == errors.OK


def test_plan_that_changes_during_the_proposal_leaves_the_group_writable() -> None:
    scene = Growing()
    replica, disk = scene.node(1).groups[BUSY].replica, scene.cluster.computers[1].disk
    propose = replica.change_set

    def stall_and_propose(value: bytes) -> bool:
        disk.stuck_until = scene.world.now + 0.25
        scene.node(1).membership.announcements._learners = lambda _: ()
        return propose(value)

    replica.change_set = stall_and_propose
    scene.allow_change()
    scene.run(3.0)
    assert scene.voters() == {1, 2}
    assert scene.try_write(1) == errors.OK


def test_change_waits_until_the_promise_is_durable() -> None:
    scene = Growing()
    scene.cluster.computers[2].disk.stuck_until = scene.world.now + 0.2
    scene.allow_change()
    scene.run(0.19)
    assert scene.voters() == {1}
    scene.until(lambda: scene.voters() == {1, 2})


@pytest.mark.parametrize("writes", [0, 150])
def test_promise_survives_a_power_loss(writes: int) -> None:
    """The writes free the segment in which the promise was first recorded."""
    scene = Growing()
    announced = scene.node(1).groups[BUSY].announced
    scene.promise_only()
    scene.node(1).groups[BUSY].replica.prepare_fresh_ballot = lambda: None
    scene.node(1).membership.replica_sets._check = not_yet
    scene.write(1, writes, trim=True)
    scene.run(1.0)
    scene.restart(2)
    scene.run(0.5)
    stale = Announce((replace(announced, learners=()),), 0)
    scene.node(1).membership.announcements._check_at = inf
    scene.call(2, lambda: scene.node(2).membership.migration.on_announce(1, stale))
    scene.run(1.0)
    assert not scene.node(2).counters.get("groups_given_up")


def test_abandoned_change_releases_the_copy() -> None:
    scene = Growing()
    scene.promise_only()
    scene.plan(1)
    scene.until(lambda: scene.holders(BUSY) == {1})
    assert scene.try_write(1) == errors.OK
    assert not scene.node(2).membership.promised_copies.records()


def test_restarted_learner_of_a_memory_group_starts_over() -> None:
    scene = Growing(MEMORY)
    scene.promise_only()
    scene.cluster.kill(2)
    scene.cluster.start(2)
    del scene.node(1).groups[MEMORY].replica.change_set
    scene.until(lambda: scene.voters() == {1, 2})
    scene.submit(1, MEMORY, CommandKind.BARRIER, b"")
