"""Feature levels: which rules, formats and messages a cluster may use.

A release that brings new ones brings a level. Two releases run side by side during an upgrade, so until the cluster has
risen nothing of it is written, sent or applied. Each Paxos group rises by a record in its log (``GroupState.level``):
what comes before is applied by the old rules on every replica, what comes behind by the new ones.

Invariant: a node applies no record of a level that it does not know.
"""

from __future__ import annotations

from typing import NewType

Level = NewType("Level", int)

FIRST = Level(1)  # release 0.1.0
NEWEST = Level(2)  # release 0.2.0
LOG_TIME = Level(2)  # from here on log time can be set back
CHECKPOINTS_BEYOND = Level(2)  # … and checkpoints of Kafka's clients may lie beyond the end
STAGED_TRANSACTIONS = Level(2)  # … and a transaction may be sent whole, in one request
QUEUES = Level(2)  # … and topics may have queues
DELAYS = Level(2)  # … and messages may be published later
PRODUCER_NAMES = Level(2)  # … and the log knows producers by their names
SPOOLS = Level(2)  # … and topics may take messages without a majority
REPLICA_SETS = Level(2)  # … and a Paxos group may lie on other nodes than the cluster began with

PEER_VERSIONS = {FIRST: 1, NEWEST: 4}  # the version between nodes that the oldest release of a level speaks

assert list(PEER_VERSIONS) == list(range(FIRST, NEWEST + 1))


def of_peer(version: int) -> Level:
    """The newest level that a node knows which speaks up to ``version``, of those known here."""
    return max(level for level, needed in PEER_VERSIONS.items() if needed <= version)
