"""The client core when its cluster gets another incarnation."""

import pytest
from tests.client.model_cluster import NOTHING, ModelCluster

from corgi.base.cluster.incarnation import history_id
from corgi.wire import messages as m


def publish(cluster: ModelCluster):
    outcome, _ = cluster.client.producer.publish("t", None, b"value", None, 5, 0)
    cluster.settle()
    return outcome


def reconnect(cluster: ModelCluster, incarnation: str | None) -> None:
    for node in list(cluster.links):
        cluster.cut(node)
    cluster.produces.clear()
    cluster.incarnation = incarnation
    cluster.connect(1)


def test_a_new_incarnation_ends_pending_work_and_resets_the_producer() -> None:
    cluster, reported, answers = ModelCluster(), [], []
    cluster.client.on_replaced = reported.append
    pending = publish(cluster)
    cluster.client.ask(m.Status(), lambda _, answer, __: answers.append(answer))
    cluster.terms, cluster.leaders = [0] * 4, [1] * 4  # terms start again
    reconnect(cluster, "second")
    assert [error.code for error in (pending.error, *reported, *answers)] == ["cluster-replaced"] * 3
    assert (cluster.produces, cluster.client.producer.buffered) == ([], 0)
    assert cluster.client.routing.leaders == [1] * 4

    publish(cluster)
    assert (cluster.producer_ids, len(cluster.produces)) == (2, 1)


@pytest.mark.parametrize(("before", "after"), [("first", "first"), ("", "upgraded-1"), ("upgraded-1", "")])
def test_the_same_history_keeps_pending_work(before: str, after: str) -> None:
    cluster = ModelCluster(connect=False)
    cluster.incarnation = before
    cluster.connect_all()
    pending = publish(cluster)
    reconnect(cluster, after)
    assert not pending.done
    assert (cluster.producer_ids, cluster.client.routing.incarnation) == (1, before or after)


def test_history_id_survives_only_an_upgrade() -> None:
    assert history_id("a", "") == history_id("a", "upgraded-1")
    assert len({history_id(cluster, one) for cluster in "ab" for one in ("", "first", "second")}) == 6


def test_another_incarnation_is_refused_while_the_current_one_is_connected() -> None:
    cluster = ModelCluster()
    cluster.cut(2)
    cluster.incarnation = "second"
    assert cluster.cut_later == [cluster.connect(2)]
    assert sorted(cluster.client.routing.links) == [1, 3]
    assert "incarnation second" in cluster.client.disagreement.message


def test_a_client_with_topics_avoids_a_node_that_waits_to_found() -> None:
    cluster = ModelCluster()
    pending = publish(cluster)
    reconnect(cluster, None)
    assert (cluster.client.routing.links, pending.done) == ({}, False)
    assert "waiting to found or rejoin" in cluster.client.unreachable().message


def test_metadata_of_another_incarnation_closes_its_link() -> None:
    cluster = ModelCluster()
    cluster.client.pushed(cluster.links[1], m.TopicsChanged(("__meta",)), NOTHING)
    cluster.others.pop().reply(m.MetadataReply("c" * 32, 1, (), (), (), 0, 9, "second"))
    assert cluster.cut_later == [cluster.links[1]]
    assert len(cluster.client.routing.addresses) == 3
