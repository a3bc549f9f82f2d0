"""Dead-letter and retry topics whose names shorten the consumer group, on a node without a replica of their source."""

import pytest
from users_support import Client, started

from corgi.base.topics.part_names import GROUP_LABEL, dead_topic, retry_topic
from corgi.wire.messages import AlterTopic, CreateTopic, Metadata

OWNER = "tenant:corp:user:f81d4fae-7dec-11d0-a765-00a0c91e6bf6"
NEIGHBOUR = f"{OWNER}-2"  # the names of its topics differ only in the hash
GROUP = f"{OWNER}.mail"
DEAD = dead_topic("mails", GROUP)
LABEL = {GROUP_LABEL: GROUP}
NODES = (1, 2, 3, 4)
OUTSIDER = 4
DENIED = "permission-denied"


@pytest.fixture
def cluster():
    cluster = started(len(NODES), founders=3, groups=2)
    admin = Client(cluster, 1, "admin")
    assert not admin.code(CreateTopic("mails", 1, anchor=1))
    for user in (OWNER, NEIGHBOUR):
        admin.add(user, consume=["mails"])
    assert not cluster.nodes[OUTSIDER].groups[1].replica.votes
    return cluster


def nodes_that_show(cluster, user, name):
    return tuple(node for node in NODES if not Client(cluster, node, user).ask(Metadata((name,))).topics[0].error)


@pytest.mark.parametrize(("name", "node"), [(DEAD, 1), (retry_topic("mails", GROUP), OUTSIDER)], ids=["dead", "retry"])
def test_every_node_recognizes_a_labelled_topic(cluster, name, node):
    assert not Client(cluster, node, OWNER).code(CreateTopic(name, 1, LABEL, "mails"))
    cluster.run(0.5, 0.05)
    assert nodes_that_show(cluster, OWNER, name) == NODES
    assert nodes_that_show(cluster, NEIGHBOUR, name) == ()


def test_consumer_labels_a_topic_that_exists(cluster):
    assert not Client(cluster, 1, "admin").code(CreateTopic(DEAD, 1))
    assert not Client(cluster, OUTSIDER, OWNER).code(AlterTopic(DEAD, config=LABEL))
    cluster.run(0.5, 0.05)
    assert nodes_that_show(cluster, OWNER, DEAD) == NODES
    for value in (None, f"{OWNER}.other"):
        assert Client(cluster, OUTSIDER, OWNER).code(AlterTopic(DEAD, config={GROUP_LABEL: value})) == DENIED


def test_label_gives_no_right_to_the_topic_of_another_group(cluster):
    neighbour = Client(cluster, OUTSIDER, NEIGHBOUR)
    wrong = {GROUP_LABEL: f"{NEIGHBOUR}.mail"}
    for label in (LABEL, wrong):
        assert neighbour.code(CreateTopic(DEAD, 1, label, "mails")) == DENIED
    assert not Client(cluster, 1, "admin").code(CreateTopic(DEAD, 1, wrong))
    cluster.run(0.5, 0.05)
    for label in (LABEL, wrong):
        assert neighbour.code(AlterTopic(DEAD, config=label)) == DENIED
    assert nodes_that_show(cluster, NEIGHBOUR, DEAD) == ()
