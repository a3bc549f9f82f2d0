"""Leader hints (KIP-951): the current leader, sent together with a wrong-leader error.

They save the client a metadata request. A partition's leader is a tagged field of the partition, and the leader's
address is a tagged field of the response. Both are omitted if no partition has such an error.
"""

import struct

from corgi.base.ids import GroupId, NodeId
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.primitives import put_count, put_text, put_uvarint
lazy from corgi.broker.kafka.api import Session

NODE_ENDPOINTS = 0  # the tag in the response
_LEADER = struct.Struct(">iib")  # node, epoch, no tagged fields
_INT32 = struct.Struct(">i")
_OTHER_LEADER = (Code.NOT_LEADER_OR_FOLLOWER, Code.FENCED_LEADER_EPOCH)


class Hints:
    """The hints of one response. ``tag`` is the number of the partition's tagged field."""

    __slots__ = ("_leaders", "_session", "_tag")

    def __init__(self, session: Session, tag: int) -> None:
        self._session = session
        self._tag = tag
        self._leaders: dict[NodeId, None] = {}

    def put_leader(self, out: bytearray, error: int, group: GroupId) -> None:
        """Append the tagged fields of one partition, whose Paxos group is ``group``."""
        if error not in _OTHER_LEADER:
            out.append(0)
            return
        context = self._session.context
        lead = context.lead(group, context.alive())
        self._leaders[lead.leader] = None
        out.append(1)
        put_uvarint(out, self._tag)
        put_uvarint(out, _LEADER.size)
        out += _LEADER.pack(lead.leader, lead.epoch, 0)

    def put_nodes(self, out: bytearray) -> None:
        """Append the tagged fields of the response, after those of all partitions."""
        if not self._leaders:
            out.append(0)
            return
        context = self._session.context
        brokers = context.brokers(self._session.listener)
        known = [node for node in self._leaders if node in brokers]
        nodes = bytearray()
        put_count(nodes, len(known), compact=True)
        for node in known:
            host, port = brokers[node]
            nodes += _INT32.pack(node)
            put_text(nodes, host, compact=True)
            nodes += _INT32.pack(port)
            put_text(nodes, context.node.options.labels.get(node) or None, compact=True)
            nodes.append(0)
        out.append(1)
        put_uvarint(out, NODE_ENDPOINTS)
        put_uvarint(out, len(nodes))
        out += nodes
