"""One leader for all partitions, as the clients that send version 6 of Metadata are told (ADR 101).

With several leaders, KafkaJS loses messages:

1. A `send` goes to two leaders. One answers, and the other dies.
2. The first takes over the partitions of the second.
3. The retry skips the nodes that have answered, so `send` succeeds without those partitions.

With one leader, a `send` is one request, which is repeated whole. That node passes on what it does not host: writes
like any replica, and reads through ``relayed_fetches``.
"""

from hashlib import blake2b

from corgi.base.ids import NodeId
from corgi.broker.kafka.api import AnyCall, Renewal
from corgi.broker.topics.metadata import META_GROUP

METADATA_VERSION = 6  # KafkaJS; also the reader of kafka-go, and clients of Kafka 2.0
_NEWEST_VERSIONS = {"Produce": 7, "Fetch": 11, "ListOffsets": 3}  # that those clients send
_UNNAMED = (None, Renewal.UNKNOWN)


def leader_for(call: AnyCall) -> NodeId | None:
    """Return the node for this client, or None if no node with its listener is alive.

    The client asks any node, and must get the same answer, or its concurrent requests could overtake each other. So
    the choice is a hash of its address and ID. A node's death or return moves only that node's clients.
    """
    context = call.context
    alive = context.alive()
    if not context.has_majority(META_GROUP, alive):
        return context.lead(META_GROUP, alive).leader
    nodes = alive.intersection(context.brokers(call.session.listener))
    client = f"{call.host} {call.client_id}"
    return max(nodes, key=lambda node: blake2b(f"{node} {client}".encode()).digest(), default=None)


def may_have_one_leader(call: AnyCall) -> bool:
    """Return whether a request may be from such a client. Its Metadata request went over another connection."""
    return call.version <= _NEWEST_VERSIONS[call.api.name] and call.session.renewal in _UNNAMED
