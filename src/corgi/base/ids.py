"""Distinct integer types that keep slots, offsets, ballots and positions from being mixed up.

All are plain ``int`` at run time.
"""

from typing import NewType, Protocol

BOOT_LEAP_BITS = 20  # the boot counter is in ms, so a random leap is up to about a quarter of an hour

NodeId = NewType("NodeId", int)  # 1..65535, chosen by the operator, one per data folder
GroupId = NewType("GroupId", int)  # 0..G-1: a Paxos group, which is one replicated log
Slot = NewType("Slot", int)  # 1.. within a group; 0 means "none"
Ballot = NewType("Ballot", int)  # round << 16 | node; 0 means "none"
TopicId = NewType("TopicId", int)  # never reused; ids below FIRST_USER_TOPIC are system topics
Elapsed = NewType("Elapsed", int)  # a moment in a Paxos group's elapsed time, in ms; it is not a date
Offset = NewType("Offset", int)  # 0.. within a partition
LeaderEpoch = NewType("LeaderEpoch", int)  # 1.. within a group; incremented by each epoch record
Origin = NewType("Origin", int)  # node << 48 | boot counter: the process that assigned a command's id
Position = NewType("Position", int)  # byte position in a node's WAL: segment number * segment bytes + offset

# System topics: one partition per group each (``__meta`` and ``__audit`` only in group 0).
META = TopicId(1)
CHECKPOINTS = TopicId(2)
TRANSACTIONS = TopicId(3)
GROUPS = TopicId(4)
EVENTS = TopicId(5)
DELAY = TopicId(6)
AUDIT = TopicId(7)
FIRST_USER_TOPIC = TopicId(16)

SYSTEM_TOPIC_NAMES = {
    META: "__meta",
    CHECKPOINTS: "__checkpoints",
    TRANSACTIONS: "__transactions",
    GROUPS: "__groups",
    EVENTS: "__events",
    DELAY: "__delay",
}
AUDIT_NAME = "__audit"  # exists from the first change of users on; an older user topic of this name hides it
RESERVED_NAMES = frozenset(  # Corgi's system topics, and the names that Kafka clients treat as internal
    (*SYSTEM_TOPIC_NAMES.values(), "__consumer_offsets", "__transaction_state", "__share_group_state")
)


def make_ballot(round_number: int, node: NodeId) -> Ballot:
    """Return the ballot of ``node`` in ``round_number``. Ballots within a round are ordered by node id."""
    return Ballot(round_number << 16 | node)


def ballot_round(ballot: Ballot) -> int:
    return ballot >> 16


def ballot_node(ballot: Ballot) -> NodeId:
    """Return the node that owns this ballot."""
    return NodeId(ballot & 0xFFFF)


def make_origin(node: NodeId, boot: int) -> Origin:
    """Return the command id namespace of one process start. ``boot`` is the node's durable boot counter."""
    return Origin(node << 48 | boot)


class RandomBits(Protocol):
    """The part of ``ports.Random`` that ``next_boot`` needs."""

    def getrandbits(self, bits: int, /) -> int: ...


def next_boot(previous: int, wall_ms: int, chance: RandomBits) -> int:
    """Return a boot counter above ``previous`` (0 if unknown) and above any that a lost disk used.

    If the counter restarted on a replaced or restored disk, new commands would reuse the ids of applied commands and
    receive their results. The counter therefore follows the wall clock (in ms) when that is ahead. Otherwise it leaps
    by a random amount, so that a disk that is copied, started and then restored does not repeat a value.
    """
    return wall_ms if wall_ms > previous else previous + 1 + chance.getrandbits(BOOT_LEAP_BITS)


def origin_node(origin: Origin) -> NodeId:
    return NodeId(origin >> 48)


def origin_boot(origin: Origin) -> int:
    return origin & 0xFFFF_FFFF_FFFF
