"""Registration for peer messages, and the checks that come before every handler."""

import pytest

from corgi.base.errors import CorgiError, InvariantError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.limits import GROUPS_MAX
from corgi.broker.node.peer_dispatch import PeerDispatch
from corgi.core.paxos import catalog, node_messages
from corgi.core.paxos import messages as m
from corgi.core.paxos.node_messages import Part
from memory_cluster import Cluster

OTHER_CONNECTIONS = {
    node_messages.Heartbeat,
    node_messages.HeartbeatReply,
    node_messages.PeerHello,
    node_messages.Knock,
}


def test_every_data_message_has_a_handler() -> None:
    node = Cluster(groups=1).nodes[NodeId(1)]
    assert {*node.peer_events.dispatch._handlers, m.Round, Part} == set(catalog.PEER_TYPES.values()) - OTHER_CONNECTIONS


def test_two_parts_cannot_register_for_one_type() -> None:
    node = Cluster(groups=1).nodes[NodeId(1)]
    with pytest.raises(InvariantError, match="only one part"):
        PeerDispatch(
            node, node.local_groups, node.recovery.identity.unsynced_votes, (node.storage.repairs, node.storage.repairs)
        )


@pytest.mark.parametrize("group", [GroupId(-1), GroupId(GROUPS_MAX)])
def test_message_for_impossible_group_is_malformed(group: GroupId) -> None:
    node = Cluster(groups=1).nodes[NodeId(1)]
    for message in m.Commit(group, Ballot(1), Slot(1)), node_messages.ReadSlot(group, Slot(1)), m.Rejoin(group, 1):
        with pytest.raises(CorgiError, match="cannot exist"):
            node.peer_events.dispatch.received(NodeId(2), message, memoryview(b""))


def test_message_that_overtakes_the_addition_of_its_group_is_dropped() -> None:
    node = Cluster(groups=1).nodes[NodeId(1)]
    added = GroupId(len(node.groups))
    node.peer_message(NodeId(2), m.Prepare(added, Ballot(65538), Slot(1)), memoryview(b""))
    assert added not in node.active
