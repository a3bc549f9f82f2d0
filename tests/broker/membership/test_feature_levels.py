"""Feature levels: a cluster raises its level once no member can be downgraded to a release that lacks it."""

import pytest

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.levels import Level
from corgi.core.paxos.node_messages import FeatureLevel
from memory_cluster import Cluster

pytestmark = pytest.mark.long

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
PREVIOUS = Level(levels.NEWEST - 1)
OLD_RELEASE = levels.PEER_VERSIONS[PREVIOUS]


@pytest.fixture(autouse=True)
def served_below_the_newest(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave levels to rise to, also while this release has opened none."""
    monkeypatch.setattr(levels, "SERVED", Level(PREVIOUS - 1))


def noted(cluster: Cluster) -> list[int]:
    return [cluster.nodes[node].membership.levels.noted if node in cluster.nodes else 0 for node in cluster.members]


def applied(cluster: Cluster) -> set[int]:
    return {group.machine.level for node in cluster.nodes.values() for group in node.groups}


def test_level_rises_automatically_after_the_waiting_period() -> None:
    cluster = Cluster(rise_after_s=20.0)
    cluster.run(15.0)
    assert noted(cluster) == [levels.SERVED] * 3
    assert applied(cluster) == {levels.SERVED}
    cluster.run(10.0)
    assert noted(cluster) == [levels.NEWEST] * 3
    assert applied(cluster) == {levels.NEWEST}
    assert {level for level, _ in cluster.levels.values()} == {levels.NEWEST}, "every data folder records it"


def test_a_node_of_the_old_release_holds_the_level_back_and_is_named() -> None:
    cluster = Cluster(rise_after_s=2.0, versions={THREE: OLD_RELEASE})
    cluster.run(10.0)
    assert applied(cluster) == {levels.SERVED}
    with pytest.raises(CorgiError, match="node 3 runs a release") as refused:
        cluster.nodes[ONE].membership.levels.raise_now(())
    assert refused.value.code == "unsupported-version"
    assert {message.level for _, _, message in cluster.log if isinstance(message, FeatureLevel)} == {levels.SERVED}


def test_permanently_lost_member_is_not_awaited() -> None:
    cluster = Cluster()
    cluster.run(1.0)
    cluster.kill(THREE)
    cluster.run(1.0)
    with pytest.raises(CorgiError, match="node 3"):
        cluster.nodes[ONE].membership.levels.raise_now(())
    cluster.nodes[ONE].membership.levels.raise_now((THREE,))
    cluster.run(3.0)
    assert noted(cluster) == [levels.NEWEST, levels.NEWEST, 0]
    assert applied(cluster) == {levels.NEWEST}
    cluster.start(THREE)  # it returns after all, running the new release
    cluster.run(2.0)
    assert noted(cluster) == [levels.NEWEST] * 3
    assert applied(cluster) == {levels.NEWEST}


def test_no_group_rises_before_every_member_has_noted_the_level() -> None:
    cluster = Cluster()
    cluster.run(1.0)
    cluster.filter = lambda _, to, message: not (isinstance(message, FeatureLevel) and to == THREE)
    cluster.nodes[ONE].membership.levels.raise_now(())
    cluster.run(5.0)
    assert noted(cluster) == [levels.NEWEST, levels.NEWEST, levels.SERVED]
    assert applied(cluster) == {levels.SERVED}
    cluster.filter = lambda *_: True
    cluster.partition(ONE, THREE)
    cluster.heal(ONE, THREE)
    cluster.run(3.0)
    assert noted(cluster) == [levels.NEWEST] * 3
    assert applied(cluster) == {levels.NEWEST}


def test_lost_level_announcement_is_repeated() -> None:
    cluster = Cluster()
    cluster.run(1.0)
    cluster.filter = lambda _, to, message: not (isinstance(message, FeatureLevel) and to == ONE)
    cluster.nodes[ONE].membership.levels.raise_now(())
    cluster.run(2.0)
    assert noted(cluster) == [levels.NEWEST] * 3
    cluster.filter = lambda *_: True
    cluster.run(6.0)
    assert applied(cluster) == {levels.NEWEST}


def test_failed_level_write_is_retried() -> None:
    cluster = Cluster(nodes=1)
    cluster.run(1.0)
    levels_of_one = cluster.nodes[ONE].membership.levels
    note = levels_of_one.note

    def full(*_: object) -> None:
        raise CorgiError("disk-full")

    levels_of_one.note = full
    with pytest.raises(CorgiError, match="cannot record the feature level"):
        levels_of_one.raise_now(())
    cluster.run(2.0)
    assert applied(cluster) == {levels.SERVED}
    levels_of_one.note = note
    cluster.run(3.0)
    assert applied(cluster) == {levels.NEWEST}


def test_node_stops_at_an_unknown_level(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(nodes=1)
    cluster.run(1.0)
    cluster.nodes[ONE].membership.levels.raise_now(())
    newest = levels.NEWEST
    monkeypatch.setattr(levels, "NEWEST", levels.SERVED)
    with pytest.raises(CorgiError, match=f"is at feature level {newest}") as stopped:
        cluster.run(3.0)
    assert stopped.value.code == "unsupported-version"


def at_previous_level(cluster: Cluster, gone: tuple[NodeId, ...] = ()) -> Cluster:
    """Restart every node with a folder in which the previous release has recorded its level."""
    for node in cluster.members:
        cluster.kill(node)
        cluster.levels[node] = (PREVIOUS, frozenset(gone))
    for node in cluster.members:
        cluster.start(node)
    return cluster


def test_groups_finish_rising_to_a_level_that_is_not_the_newest() -> None:
    cluster = at_previous_level(Cluster(versions={THREE: OLD_RELEASE}))
    cluster.run(5.0)
    assert noted(cluster) == [PREVIOUS] * 3
    assert applied(cluster) == {PREVIOUS}


def test_a_member_named_as_gone_for_one_level_is_awaited_for_the_next() -> None:
    """The member has returned with the older release, and raising the level would lock it out."""
    cluster = at_previous_level(Cluster(rise_after_s=2.0, versions={THREE: OLD_RELEASE}), gone=(THREE,))
    cluster.run(10.0)
    assert noted(cluster) == [PREVIOUS] * 3
    assert cluster.nodes[ONE].membership.levels.gauges()["feature_level_rises_in_s"] == -1


def test_a_cluster_at_previous_level_rises_to_the_newest() -> None:
    cluster = at_previous_level(Cluster(rise_after_s=10.0))
    cluster.run(5.0)
    assert applied(cluster) == {PREVIOUS}
    cluster.run(10.0)
    assert applied(cluster) == {levels.NEWEST}


def test_a_node_that_hosts_no_group_learns_the_level_of_each() -> None:
    cluster = at_previous_level(Cluster(nodes=4, founders=3))
    outsider = cluster.nodes[NodeId(4)]
    cluster.run(3.0)
    assert not any(group.is_serving for group in outsider.groups)
    assert outsider.membership.levels.gauges()["feature_level"] == PREVIOUS
    outsider.membership.levels.raise_now(())
    cluster.run(3.0)
    assert outsider.membership.levels.gauges()["feature_level"] == outsider.meta.level == levels.NEWEST


def bootstrapped(*members: NodeId) -> Cluster:
    """Return a new three-node cluster in which only ``members`` have been started."""
    cluster = Cluster()
    for member in cluster.members:
        cluster.kill(member)
        cluster.levels[member] = (levels.NEWEST, frozenset())
    for member in members:
        cluster.start(member, wiped=True)
    return cluster


@pytest.mark.parametrize("members", [(ONE, TWO, THREE), (ONE, THREE)])
def test_a_new_cluster_has_all_features_as_soon_as_it_has_a_majority(members: tuple[NodeId, ...]) -> None:
    cluster = bootstrapped(*members)
    assert cluster.nodes[ONE].membership.levels.founding
    cluster.run(0.8)
    assert applied(cluster) == {levels.NEWEST}
    assert not cluster.nodes[ONE].membership.levels.founding


def test_a_missing_level_names_the_remedy_unless_it_is_being_activated() -> None:
    cluster = Cluster()
    with pytest.raises(CorgiError, match="not heard from a peer") as refused:
        cluster.nodes[ONE].require_level(levels.SERVED, levels.NEWEST, "schedules")
    assert refused.value.retryable
    cluster.settle()
    with pytest.raises(CorgiError, match=r"for schedules.*corgi cluster level --raise") as refused:
        cluster.nodes[ONE].require_level(levels.SERVED, levels.NEWEST, "schedules")
    assert not refused.value.retryable
    with pytest.raises(CorgiError, match="being activated") as refused:
        bootstrapped(ONE).nodes[ONE].require_level(levels.SERVED, levels.NEWEST, "schedules")
    assert refused.value.retryable
