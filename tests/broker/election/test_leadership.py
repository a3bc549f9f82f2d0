"""Leadership transfer: a group returns to its preferred leader, but only when that is certain to help."""

import pytest
from msgspec.structs import replace

from corgi.base.ids import NodeId
from corgi.base.records import encode_batch
from corgi.broker.election.leadership import RETURN_AFTER_S, RETURN_LAG_SLOTS
from corgi.broker.peers.progress import PATIENCE
from corgi.core.paxos.messages import Accept, Handover
from corgi.core.paxos.node_messages import Heartbeat
from memory_cluster import Cluster, event

pytestmark = pytest.mark.long


ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)


def led_by(cluster: Cluster) -> list[NodeId]:
    return [cluster.leader(group) for group in range(cluster.group_count)]


def cluster_without_one_at_home() -> Cluster:
    """Return a cluster in which node 1 has just restarted, and another node still leads its group."""
    cluster = Cluster(groups=3)
    cluster.run(0.3)
    cluster.kill(ONE)
    cluster.run(1.0)
    assert led_by(cluster) == [TWO, TWO, THREE]
    cluster.start(ONE)
    return cluster


def test_leadership_returns_to_a_stable_preferred_node() -> None:
    cluster = cluster_without_one_at_home()
    cluster.run(RETURN_AFTER_S - 0.5)
    assert led_by(cluster) == [TWO, TWO, THREE]
    cluster.run(1.0)
    assert led_by(cluster) == [ONE, TWO, THREE]
    assert cluster.nodes[TWO].counters["sent_home"] == 1


def test_writes_during_a_handover_are_stored_once() -> None:
    cluster = cluster_without_one_at_home()
    outs = []
    for number in range(40):
        batch = event(str(number).encode(), producer_id=7, producer_epoch=0, base_sequence=number)
        outs.append(cluster.submit(THREE, batch))
        cluster.run(0.2)
    assert led_by(cluster)[0] == ONE
    assert [out[0].error for out in outs] == [0] * 40
    assert [out[0].appends[0].base_offset for out in outs] == list(range(40))


@pytest.mark.parametrize("hands_over", [True, False], ids=["handover", "takeover"])
def test_writes_continue_while_the_leaders_disk_pauses(monkeypatch: pytest.MonkeyPatch, hands_over: bool) -> None:
    """The followers' votes form a majority, so a slow sync does not replace the leader. A sync that hangs does."""
    cluster = Cluster(groups=1)
    cluster.run(1.0)
    assert cluster.leader() == ONE
    wal, since = cluster.wals[ONE], cluster.clock.time
    wal.held = True
    if not hands_over:  # like a node of an earlier release
        monkeypatch.setattr(cluster.nodes[ONE].election.leadership, "check", lambda _: None)
    monkeypatch.setattr(wal, "unsynced_age", lambda: cluster.clock.time - since)
    for member in (ONE, TWO):
        out = cluster.submit(member, event(b"v"))
        cluster.run(0.4)
        assert [outcome.error for outcome in out] == [0]
    assert cluster.leader() == ONE
    cluster.run(PATIENCE * cluster.nodes[ONE].options.suspicion_s)
    assert cluster.leader() == TWO
    assert cluster.nodes[TWO].counters.get("leaders_lost_disk", 0) == 1 or hands_over


def test_flapping_node_gets_no_leadership() -> None:
    cluster = cluster_without_one_at_home()
    for _ in range(4):
        cluster.run(RETURN_AFTER_S - 1.0)
        cluster.kill(ONE)
        cluster.run(0.3)
        cluster.start(ONE)
    assert led_by(cluster) == [TWO, TWO, THREE]
    assert "sent_home" not in cluster.nodes[TWO].counters


def test_ineligible_node_gets_no_leadership() -> None:
    cluster = cluster_without_one_at_home()
    cluster.nodes[ONE].log_full(True)
    cluster.run(2 * RETURN_AFTER_S)
    assert led_by(cluster) == [TWO, TWO, THREE]
    cluster.nodes[ONE].log_full(False)
    cluster.run(0.5)
    assert led_by(cluster) == [ONE, TWO, THREE]


def test_failed_handover_is_not_retried_at_once() -> None:
    cluster = cluster_without_one_at_home()
    cluster.filter = lambda sender, to, message: not isinstance(message, Handover)
    cluster.run(RETURN_AFTER_S + 5.0)
    assert led_by(cluster) == [TWO, TWO, THREE]
    assert cluster.nodes[TWO].counters["sent_home"] == 1
    out = cluster.submit(TWO, event(b"v"))
    cluster.run(0.1)
    assert out[0].error == 0


def test_lagging_node_gets_no_leadership() -> None:
    cluster = cluster_without_one_at_home()
    cluster.filter = lambda sender, to, message: to != ONE or not isinstance(message, Accept)
    cluster.nodes[ONE].groups[0].replica.learner.request = lambda *_: None  # type: ignore[method-assign]
    for number in range(RETURN_LAG_SLOTS + 100):
        cluster.submit(TWO, event(str(number).encode()))
        cluster.nodes[TWO].flush()
        cluster.settle()
    cluster.run(RETURN_AFTER_S + 1.0)
    assert led_by(cluster)[0] == TWO
    assert "sent_home" not in cluster.nodes[TWO].counters


def test_leader_that_regains_quorum_receives_waiting_commands_at_once() -> None:
    cluster = Cluster(groups=1)
    cluster.run(0.3)
    leader = cluster.leader(0)
    follower = max(node for node in cluster.members if node != leader)  # not the first in line to take over
    node = cluster.nodes[follower]
    beats = [message for sender, to, message in cluster.log if (sender, to) == (leader, follower)]
    last = next(message for message in reversed(beats) if isinstance(message, Heartbeat))

    def beat(number: int, quorum_age_ms: int) -> bool:
        lead = replace(node.detector.peers[leader].leads[0], quorum_age_ms=quorum_age_ms)
        return node.heartbeat(leader, replace(last, number=last.number + number, leads=(lead,)))

    beat(1, 10_000)
    node.flush()
    cluster.submit(follower, event(b"v"))
    node.flush()
    assert node.groups[0].proposals.queued
    assert beat(2, 0)  # the heartbeat changes the state, so a flush is needed
    node.flush()
    assert not node.groups[0].proposals.queued


def test_node_with_a_full_disk_and_stale_metadata_leads_nothing() -> None:
    """All disks are full, so no other node is a better leader on that count.

    But a node that cannot store topic changes would never see a shorter retention, and so would never free space in the
    groups that it leads.
    """
    cluster = Cluster(groups=3)
    cluster.run(RETURN_AFTER_S + 1.0)
    assert led_by(cluster) == [ONE, TWO, THREE]
    cluster.filter = lambda _, to, message: to != THREE or getattr(message, "group", 1) != 0
    message = cluster.submit(ONE, event(b"v"), topic=16)
    cluster.run(0.1)
    assert message
    for member, share in ((ONE, 3), (TWO, 3), (THREE, 8)):
        cluster.wals[member].unused_bytes = cluster.wals[member].segment_bytes // share
        cluster.nodes[member].log_full(True)
    cluster.filter = lambda *_: True
    cluster.run(0.5)
    assert cluster.nodes[THREE].groups[0].replica.prefix < cluster.nodes[ONE].groups[0].replica.prefix
    assert THREE in led_by(cluster)
    cluster.run(2.0)
    assert THREE not in led_by(cluster)
    cluster.run(10.0)
    assert THREE not in led_by(cluster)


def test_a_stopping_node_waits_for_pending_writes_until_its_own_timeout() -> None:
    cluster = Cluster(groups=1)
    cluster.run(0.3)
    leader = cluster.leader()
    for wal in cluster.wals.values():
        wal.held = True
    cluster.submit(leader, encode_batch([(b"key", b"value", (), 1)]))
    node = cluster.nodes[leader]
    node.stop(timeout_s=5.0)
    cluster.run(4.5)
    assert not node.stopped
    cluster.run(1.0)
    assert node.stopped
