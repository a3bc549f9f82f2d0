"""Moves of Paxos groups between simulated nodes: what a node keeps, what it drops, and when it may vote afterwards."""

from contextlib import suppress
from functools import partial
from unittest.mock import Mock

import pytest
from move_scene import MEMORY, Moves
from storage_scene import BUSY, KIB

from corgi.base import errors
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import ballot_node
from corgi.broker.election.leadership import Leadership
from corgi.broker.membership.moves import ReplicaMover
from corgi.broker.paxos_groups.group import ReplicaState
from corgi.broker.recovery.identity import Identity
from corgi.core.paxos.messages import Refuse
from corgi.core.state.metadata.nodes import GroupPlacement, placement_change
from corgi.wire.node_messages import RemoveNode

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def nobody_plans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReplicaMover, "_decide", lambda *_: None)


def test_moved_group_frees_space_and_returns_intact() -> None:
    scene = Moves()
    scene.write(1, 200, trim=False)
    before = len(scene.cluster.computers[3].disk.segments)
    scene.move(BUSY, 1, 2, 4)
    scene.write(3, 5, trim=False)
    scene.run(1.0)
    assert len(scene.cluster.computers[3].disk.segments) <= before // 2
    scene.restart(3)
    assert scene.holders(BUSY) == {1, 2, 4}
    scene.move(BUSY, 1, 3, 4)
    scene.restart(1, 3, 4)
    scene.until(scene.equal)
    assert scene.stored(3) == scene.stored(4) == list(range(1, 206))


def test_replicas_pass_through_their_states_in_order() -> None:
    scene = Moves()
    scene.write(1, 40, trim=False)
    scene.record(placement_change(BUSY, GroupPlacement((1, 2, 4))))
    seen: dict[int, list[ReplicaState]] = {3: [ReplicaState.SERVING], 4: [ReplicaState.ABSENT]}
    while scene.holders(BUSY) != {1, 2, 4} and scene.world.now < 20:
        scene.run(0.0005)
        for node, states in seen.items():
            group = scene.node(node).groups[BUSY]
            assert group.is_serving == (group.state is ReplicaState.SERVING)
            assert group.is_absent == (group.state is ReplicaState.ABSENT)
            if group.state is not states[-1]:
                states.append(group.state)
    old, new = ([state.name for state in states if state is not ReplicaState.NON_VOTING] for states in seen.values())
    assert old == ["SERVING", "LEFT_OUT", "ABSENT"]
    assert new == ["ABSENT", "LEFT_OUT", "SERVING"]


@pytest.mark.parametrize("after_s", [0.0, 0.01, 0.06])
def test_power_loss_while_dropping_a_replica_is_safe(after_s: float) -> None:
    scene = Moves()
    scene.write(1, 40, trim=False)
    scene.record(placement_change(BUSY, GroupPlacement((1, 2, 4))))
    while not scene.node(3).groups[BUSY].is_absent and scene.world.now < 20:
        scene.run(0.0005)
    scene.run(after_s)
    scene.restart(3)
    scene.until(lambda: scene.holders(BUSY) == {1, 2, 4})
    scene.move(BUSY, 1, 2, 3)
    assert scene.stored(3) == list(range(1, 41))


def test_a_lone_replica_does_not_add_a_node_that_has_just_dropped_its_copy() -> None:
    """The node's last heartbeat still shows the copy. As a voter without one, it would block every election."""
    scene = Moves()
    scene.write(1, 5, trim=False)
    scene.move(BUSY, 1)

    def announce(*learners: int) -> None:
        scene.node(1).membership.announcements._learners = lambda group: learners * (group.id == BUSY)
        scene.call(1, scene.node(1).membership.announcements.refresh)
        scene.run(0.0001)

    announce(2)
    scene.run(2.0)
    assert scene.holders(BUSY) == {1, 2}
    announce()
    while not scene.node(2).groups[BUSY].is_absent and scene.world.now < 20:
        scene.run(0.0001)
    for learners in ((), (2,)):  # before and after the leader wants the node again
        announce(*learners)
        with suppress(CorgiError):
            scene.node(1).membership.replica_sets.change(BUSY, (1, 2))
        assert scene.node(1).groups[BUSY].replica.proposing, "no change was proposed"
    del scene.node(1).membership.announcements._learners
    scene.move(BUSY, 1, 2)
    assert scene.try_write(1) == errors.OK


def test_a_voter_of_a_leaderless_group_is_not_removed_by_a_node_that_does_not_know_its_voters() -> None:
    scene = Moves(5)
    scene.move(BUSY, 3, 4, 5)
    scene.run(2.0)
    for node in (1, 4, 5, 3):
        scene.cluster.kill(node)
    scene.cluster.start(1)
    scene.run(2.0)
    scene.record(placement_change(BUSY, GroupPlacement((3, 4, 2))))
    client = Mock(closed=False)
    scene.call(1, lambda: scene.node(1).client_request(client, 1, RemoveNode(5), memoryview(b"")))
    scene.run(1.0)
    assert 5 in scene.cluster.recorded().nodes
    assert "has no leader" in client.reply.call_args.args[1].message


def test_former_replica_cannot_elect_a_laggard() -> None:
    """Node 2 knows only the first replica set. With node 3 it would form a majority that missed all later changes."""
    scene = Moves(5)
    scene.cluster.kill(2)
    scene.write(1, 5, trim=False)
    scene.move(BUSY, 1, 3, 4)
    scene.move(BUSY, 1, 4, 5)
    scene.run(0.5)
    scene.part(2, 1, 4, 5)
    scene.restart(2, 3)
    assert scene.try_write(2) != errors.OK
    scene.cluster.network.unblock_all()
    scene.until(scene.equal)
    assert scene.stored(5) == [1, 2, 3, 4, 5]


def old_disk_votes() -> bool:
    """Return whether node 1 votes after it is restored from an old disk.

    The group has moved to nodes 1, 4 and 5. The old disk reaches only nodes 2 and 3, which have new disks.
    """
    scene = Moves(5)
    image = scene.cluster.image(1)
    for group in range(BUSY + 1):
        scene.move(group, 1, 2, 4)
        scene.move(group, 1, 4, 5)
    scene.write(1, 5, trim=False)
    for node in (1, 2, 3):
        scene.cluster.kill(node)
    scene.cluster.put_back(1, image)
    for node in (2, 3):
        scene.cluster.wipe(node)
        scene.cluster.start(node)
    scene.until(lambda: scene.cluster.trusted(2) and scene.cluster.trusted(3))
    scene.part(1, 4, 5)
    scene.cluster.start(1)
    scene.world.run(scene.world.now + 1.0)
    if scene.node(1).recovery.identity.voting:
        return True
    scene.cluster.network.unblock_all()
    scene.until(lambda: scene.cluster.trusted(1) and scene.equal())
    assert scene.node(1).counters["recoveries"] == 1
    return False


def test_uninformed_peers_cannot_vouch_for_an_old_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not old_disk_votes()
    monkeypatch.setattr(Identity, "_form_majorities", lambda self, peers: len(peers) >= 2)
    assert old_disk_votes(), "the scenario must detect a node that accepts any peers as a majority"


def test_a_node_without_group_0_knows_topics_and_nodes() -> None:
    scene = Moves()
    scene.move(0, 1, 2, 4)
    assert scene.create(3, "there")[0] == errors.OK
    scene.run(0.3)
    scene.cluster.kill(3, power=True)
    assert scene.create(1, "meanwhile")[0] == errors.OK
    scene.cluster.start(3)
    assert scene.node(3).options.members == (1, 2, 3, 4), "read from its own disk"
    scene.until(lambda: set(scene.node(3).meta.topics.by_name) == {"busy", "there", "meanwhile"})
    assert scene.node(3).groups[0].machine.applied == 0


def test_move_respects_its_bandwidth_limit() -> None:
    scene = Moves(move_bytes_per_s=500 * KIB)  # 50 values of 2 KiB
    scene.write(1, 150, trim=False)
    began = scene.world.now
    scene.move(BUSY, 1, 2, 4)
    assert 2.9 < scene.world.now - began < 4.5


def test_only_the_disks_of_its_members_count_for_a_group() -> None:
    scene = Moves(5)
    scene.limit(2, 3)
    assert scene.write_until_full() == errors.DISK_FULL
    scene.run(3.0)
    assert [scene.try_write(node) for node in (1, 5)] == [errors.DISK_FULL] * 2


def test_memory_group_learner_restarts_after_an_accepted_loss() -> None:
    scene = Moves(memory_groups=1)
    for node in (1, 2, 3):
        scene.node(node).services.movers._change_set = lambda *_: None
    scene.record(placement_change(MEMORY, GroupPlacement((1, 2, 4))))
    scene.until(lambda: 4 in scene.holders(MEMORY))
    for _ in range(5):
        scene.submit(1, MEMORY, CommandKind.BARRIER, b"")
    scene.restart(1, 2, 3)
    scene.until(lambda: scene.holders(MEMORY) == {1, 2, 4} and scene.equal())
    assert MEMORY in scene.cluster.ledger.restarted
    assert scene.node(4).counters["groups_taken_on"] >= 2


def test_topics_with_more_replicas_share_groups_that_outlive_restarts_and_a_lost_disk() -> None:
    scene = Moves(5)
    first = len(scene.node(1).groups)
    made = [scene.create(5, name, anchor=0, replicas="5")[2] for name in ("a", "b")]
    assert [topic.groups for topic in made] == [(first,), (first,)]
    assert scene.holders(first) == {1, 2, 3, 4, 5}
    scene.restart(1, 2, 3, 4, 5)
    scene.until(lambda: all(map(scene.cluster.trusted, scene.cluster.members)))
    scene.cluster.kill(4)
    scene.cluster.wipe(4)
    scene.cluster.start(4)
    scene.until(lambda: scene.cluster.trusted(4))
    scene.cluster.kill(1)
    scene.cluster.kill(2)
    scene.submit(4, first, CommandKind.BARRIER, b"")
    assert (made[0].topic, 0) in scene.node(4).groups[first].machine.partitions


def test_invalid_replica_counts_are_refused() -> None:
    scene = Moves()
    for replicas in ("2", "5", "0", "many"):
        assert scene.create(1, "t", replicas=replicas)[0] == errors.INVALID_ARGUMENT
    told = scene.alter(1, {"replicas": "4"})
    assert scene.create(1, "t", replicas="3")[2].config == {}
    assert told[0][0] == errors.INVALID_ARGUMENT
    assert scene.node(1).options.further_groups == 0


def test_repeated_prepare_triggers_no_takeover() -> None:
    """A move makes the leader prepare three times. Its promise is delayed here to overlap a heartbeat and a forward."""
    scene = Moves(3)
    leader = scene.node(1).groups[BUSY].replica.leader
    others = [node for node in (1, 2, 3) if node != leader]
    before = [scene.node(node).counters["prepares"] for node in others]
    scene.cluster.computers[leader].disk.stuck_until = scene.world.now + 0.12
    scene.call(leader, scene.node(leader).groups[BUSY].replica.prepare_fresh_ballot)
    scene.run(0.035)
    scene.write(leader % 3 + 1, 1, trim=False)
    assert [scene.node(node).counters["prepares"] for node in others] == before


def test_no_write_waits_long_while_groups_move_and_their_leaders_are_killed() -> None:
    """Groups grow from three nodes to six, then shrink to the three new ones. Each node has its own machine."""
    scene, waits, asked = Moves(7), [], []
    groups = range(BUSY + 1)

    def done(since: float, outcome) -> None:
        waits.append(float("inf") if outcome.error else scene.world.now - since)

    def write() -> None:
        scene.world.after(0.02, scene.call, 7, write)
        for group in groups:
            asked.append(group)
            scene.node(7).submit(group, CommandKind.BARRIER, b"", partial(done, scene.world.now), timeout_s=0.5)

    scene.call(7, write)
    for moving in (groups[:2], groups[2:]):
        for nodes in ((1, 2, 4), (1, 4, 5), (4, 5, 6)):
            scene.record(*(placement_change(group, GroupPlacement(nodes)) for group in moving))
            scene.until(lambda: nodes[-1] in scene.holders(moving[0]))  # noqa: B023
            leader = ballot_node(scene.node(7).groups[moving[0]].replica.ballot)
            scene.cluster.kill(leader)
            scene.run(0.3)
            scene.cluster.start(leader)
            scene.until(lambda: all(scene.holders(group) == set(nodes) for group in moving))  # noqa: B023
            scene.run(0.3)
    assert len(asked) - len(waits) <= len(groups)
    assert max(waits) < 0.1


def test_leader_resumes_when_its_successor_dies() -> None:
    scene = Moves(3)
    leader = ballot_node(scene.node(1).groups[BUSY].replica.ballot)
    heir, replica = leader % 3 + 1, scene.node(leader).groups[BUSY].replica
    scene.call(leader, lambda: replica.handover(heir))
    scene.cluster.kill(heir)
    scene.run(0.05)  # a third of the suspicion time
    assert replica.proposing


def test_uninformed_member_does_not_delay_a_candidate() -> None:
    scene = Moves(3)
    leader = ballot_node(scene.node(1).groups[BUSY].replica.ballot)
    replica = scene.node(leader).groups[BUSY].replica
    replica.prepare_fresh_ballot()
    ballot = replica.proposer.candidate.ballot
    scene.call(
        leader, lambda: replica.on_refuse(leader % 3 + 1, Refuse(BUSY, ballot, replica.ballot, replica.prefix - 1))
    )
    scene.run(0.1)
    assert (replica.leading, replica.ballot) == (True, ballot)


def test_new_leader_that_dies_is_replaced_at_once() -> None:
    """Peers give a candidate time to win, and more if their disks were slow. That wait ends once it has won."""
    scene = Moves(3)
    leader = scene.node(1).groups[BUSY].replica.leader
    for node in (1, 2, 3):
        scene.node(node).detector.own_disk(0.3)
    scene.call(leader, scene.node(leader).groups[BUSY].replica.prepare_fresh_ballot)
    scene.run(0.03)
    scene.cluster.kill(leader)
    scene.run(0.05)
    assert scene.node(leader % 3 + 1).groups[BUSY].replica.leading


class Barred(Leadership):
    barred = True


def test_removed_leader_hands_over_to_an_eligible_replica() -> None:
    scene = Moves(4)
    scene.move(BUSY, 1, 2, 3, 4)
    leader = scene.node(1).groups[BUSY].replica.leader
    first, *others = [node for node in (1, 2, 3, 4) if node != leader]
    scene.node(first).election.leadership.__class__ = Barred
    # As if it were barred after the change was admitted.
    scene.node(leader).membership.replica_sets._abstains = lambda _: False
    scene.run(0.1)
    scene.call(leader, partial(scene.node(leader).membership.replica_sets.change, BUSY, (first, *others)))
    scene.run(0.05)
    assert any(scene.node(node).groups[BUSY].replica.leading for node in others)


@pytest.mark.parametrize("replicas", [(4,), (4, 5)])
def test_a_group_elects_a_leader_although_all_of_its_replicas_have_wrong_clocks(replicas: tuple[int, ...]) -> None:
    scene = Moves(5)
    scene.move(0, 1, 2, 3, 4, 5)  # nodes compare clocks if they share a group
    scene.move(BUSY, *replicas)
    for node in replicas:
        scene.cluster.computers[node].clock.jump(60_000)
    scene.run(2.0)
    leader = scene.node(4).groups[BUSY].replica.leader
    scene.call(leader, partial(scene.node(leader).groups[BUSY].replica.proposer.step_down, "a test"))
    assert scene.try_write(1) == errors.OK
    assert abs(scene.node(4).groups[BUSY].machine.log_time_ms - scene.node(1).clock.wall_ms()) < 5_000


def test_write_at_a_non_replica_triggers_a_takeover() -> None:
    """The first successor cannot lead, and without a write the second would wait for 250 ms."""
    scene, told = Moves(4), []
    leader = scene.node(1).groups[BUSY].replica.leader
    scene.node(leader % 3 + 1).may_lead = lambda _: False
    scene.cluster.kill(leader)
    scene.call(4, partial(scene.node(4).submit, BUSY, CommandKind.BARRIER, b"", told.append, timeout_s=1.0))
    scene.run(0.1)
    assert [outcome.error for outcome in told] == [errors.OK]


def test_remote_outcome_waits_for_its_metadata() -> None:
    scene, told = Moves(4), []
    leader = scene.node(scene.node(1).groups[0].replica.leader)
    send, leader.membership.meta_sync._send = leader.membership.meta_sync._send, lambda *_: None
    scene.record(placement_change(BUSY, GroupPlacement((1, 2, 3))))
    leader.membership.meta_sync._send = send
    scene.call(4, partial(scene.node(4).submit, 0, CommandKind.BARRIER, b"", told.append, timeout_s=1.0))
    scene.run(0.1)
    assert [outcome.error for outcome in told] == [errors.OK]


@pytest.mark.parametrize("has_missed_an_update", [False, True])
def test_barrier_at_a_non_replica_brings_the_metadata(has_missed_an_update: bool) -> None:
    scene, ends = Moves(4), []
    reader, leader = scene.node(4), scene.node(scene.node(1).groups[0].replica.leader)
    send, written = leader.membership.meta_sync._send, reader.counters.get("barriers_written", 0)

    def read() -> None:
        leader.membership.meta_sync._send = send
        reader.barrier(0, lambda outcome: ends.append((outcome.error, reader.meta.end)), timeout_s=1.0)

    if has_missed_an_update:
        leader.membership.meta_sync._send = lambda *_: None
    scene.record(placement_change(BUSY, GroupPlacement((1, 2, 3))))
    scene.call(4, read)
    scene.run(0.1)
    assert ends == [(errors.OK, leader.meta.end)]
    assert has_missed_an_update or reader.counters.get("barriers_written", 0) == written


def test_removed_replica_cannot_rejoin_until_it_has_caught_up() -> None:
    """The node is about to drop the group, and would become a member that cannot vote."""
    scene = Moves(4)
    scene.move(BUSY, 1, 2, 3, 4)
    leader = scene.node(scene.node(1).groups[BUSY].replica.leader)
    scene.record(placement_change(BUSY, GroupPlacement((1, 2, 3))))
    while not scene.node(4).groups[BUSY].is_absent:
        scene.run(0.001)
    with pytest.raises(CorgiError, match="not caught up"):
        leader.membership.replica_sets.change(BUSY, (1, 2, 3, 4))


def test_healthy_replica_stays_while_another_cannot_vote() -> None:
    scene = Moves(4)
    scene.move(BUSY, 1, 2, 3, 4)
    leader = scene.node(1).groups[BUSY].replica.leader
    wiped = leader % 3 + 1
    scene.cluster.kill(wiped)
    scene.cluster.wipe(wiped)
    scene.cluster.start(wiped)
    scene.node(wiped).recovery.identity._request_rejoins = lambda: None
    scene.run(0.2)
    scene.record(placement_change(BUSY, GroupPlacement((1, 2, 3))))
    scene.run(1.0)
    assert 4 in scene.holders(BUSY)
    del scene.node(wiped).recovery.identity._request_rejoins
    scene.until(lambda: 4 not in scene.holders(BUSY))


def test_new_preferred_leader_does_not_wait_for_an_earlier_handover() -> None:
    scene = Moves(3)
    for nodes in ((2, 1, 3), (1, 2, 3), (3, 1, 2)):
        scene.record(placement_change(BUSY, GroupPlacement(nodes)))
        scene.until(lambda first=nodes[0]: scene.node(first).groups[BUSY].replica.leading, limit=10.0)
