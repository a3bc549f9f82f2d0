"""The messages with which the replicas of a Paxos group agree on its log, and the base class of all peer messages.

Each is a msgpack array in the frame header. Values follow as the raw payload. Peer messages use frame types 64-127. New
fields may only be appended, and need a default.
"""

from typing import Annotated, ClassVar

import msgspec

from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.base.ids import Ballot, GroupId, NodeId, Offset, Origin, Slot


class PeerMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class of all peer messages."""

    TYPE: ClassVar[int] = 0


class Prepare(PeerMessage, frozen=True, array_like=True, gc=False):
    """Phase 1a for all slots from ``first`` on.

    ``forced`` means that the leader requested it (handover, rejoin), so acceptors promise even if the leader is alive.
    """

    TYPE: ClassVar[int] = 64
    group: GroupId
    ballot: Ballot
    first: Slot
    forced: bool = False


class Promise(PeerMessage, frozen=True, array_like=True, gc=False):
    """Phase 1b, one chunk.

    Attributes:
        prefix: The acceptor's chosen prefix. A missing entry means "no vote" only above it.
        entries: (slot, accepted ballot, length) of each vote. The values form the payload, in order. Length -1 marks a
            value that is corrupt on disk; the next lower vote in that slot follows, if known.
        readable: The acceptor can serve chosen values up to this slot, or all of them if -1. The rest are corrupt.
        lossy: Nonzero if the acceptor may have lost votes and the operator has accepted that. It is the nonce of the
            acceptor's Rejoin.
    """

    TYPE: ClassVar[int] = 65
    group: GroupId
    ballot: Ballot
    prefix: Slot
    entries: tuple[tuple[Slot, Ballot, int], ...]
    chunk: int = 0
    last: bool = True
    readable: Slot = Slot(-1)
    lossy: int = 0


class Refuse(PeerMessage, frozen=True, array_like=True, gc=False):
    """Rejects a Prepare or Accept in ``ballot``, because the acceptor has promised the higher ballot ``promised``."""

    TYPE: ClassVar[int] = 66
    group: GroupId
    ballot: Ballot
    promised: Ballot
    prefix: Slot = Slot(0)


class LeaderLives(PeerMessage, frozen=True, array_like=True, gc=False):
    """Declines a Prepare: the sender still hears the leader of ``leader_ballot`` and can relay to it."""

    TYPE: ClassVar[int] = 67
    group: GroupId
    ballot: Ballot
    leader_ballot: Ballot
    prefix: Slot = Slot(0)


class Accept(PeerMessage, frozen=True, array_like=True, gc=False):
    """Phase 2a. The payload is the value. Slots up to ``commit`` that were accepted in this ballot are chosen.

    That may include ``slot`` itself. Nobody then waits for the vote.
    """

    TYPE: ClassVar[int] = 68
    group: GroupId
    ballot: Ballot
    slot: Slot
    commit: Slot


class Accepted(PeerMessage, frozen=True, array_like=True, gc=False):
    """Phase 2b: the vote is durable."""

    TYPE: ClassVar[int] = 69
    group: GroupId
    ballot: Ballot
    slot: Slot


class Round(PeerMessage, frozen=True, array_like=True, gc=False):
    """Votes and Accepts of any groups. ``lengths`` splits the payload into the values."""

    TYPE: ClassVar[int] = 120
    votes: tuple[Accepted, ...]
    accepts: tuple[Accept, ...]
    lengths: tuple[Annotated[int, msgspec.Meta(ge=0)], ...]


class Commit(PeerMessage, frozen=True, array_like=True, gc=False):
    """A commit index, sent when there is no Accept to piggyback it on."""

    TYPE: ClassVar[int] = 70
    group: GroupId
    ballot: Ballot
    commit: Slot


class ConfirmBallot(PeerMessage, frozen=True, array_like=True, gc=False):
    """Asks a voter whether it has promised no ballot above the leader's.

    ``origin`` and ``number`` identify the question. The answer is ``BallotConfirmed`` or ``Refuse``.
    """

    TYPE: ClassVar[int] = 122
    group: GroupId
    ballot: Ballot
    origin: Origin
    number: int


class BallotConfirmed(PeerMessage, frozen=True, array_like=True, gc=False):
    """The sender may vote, and had promised no higher ballot when it received this ``ConfirmBallot``."""

    TYPE: ClassVar[int] = 123
    group: GroupId
    ballot: Ballot
    origin: Origin
    number: int


class AskReadSlot(PeerMessage, frozen=True, array_like=True, gc=False):
    """Asks the leader of ``ballot`` which slot a read must wait for.

    ``origin`` and ``number`` identify the question. ``prefix`` is the sender's chosen prefix.
    """

    TYPE: ClassVar[int] = 124
    group: GroupId
    ballot: Ballot
    origin: Origin
    number: int
    prefix: Slot


class ReadSlotFound(PeerMessage, frozen=True, array_like=True, gc=False):
    """The response to ``AskReadSlot``: a chosen slot, or 0 if the sender could not confirm its ballot.

    In the Paxos group of `__meta`, ``meta_end`` is the end of that topic, for a node without a replica.
    """

    TYPE: ClassVar[int] = 125
    group: GroupId
    ballot: Ballot
    origin: Origin
    number: int
    slot: Slot
    meta_end: Offset


class Forward(PeerMessage, frozen=True, array_like=True, gc=False):
    """Commands, concatenated in the payload, that only the leader of ``ballot`` may propose.

    ``hops`` bounds relaying. ``tell`` requests ``Outcomes``, because the origin has no replica of the group.
    """

    TYPE: ClassVar[int] = 71
    group: GroupId
    ballot: Ballot
    hops: int = 0
    tell: bool = False


class ForwardRefused(PeerMessage, frozen=True, array_like=True, gc=False):
    """Rejects a Forward: the sender is not the leader of the named ballot and did not propose the commands."""

    TYPE: ClassVar[int] = 72
    group: GroupId
    ballot: Ballot
    promised: Ballot
    leader: NodeId = NodeId(0)


class Learn(PeerMessage, frozen=True, array_like=True, gc=False):
    """Requests the chosen values from ``first`` up to at most ``last``.

    Attributes:
        lean: The sender is short of disk space and also accepts a snapshot of a later slot.
        far: The sender lags so far that a snapshot may be cheaper for both nodes.
        arrives: The sender has no data of the group and accepts only a snapshot that covers ``first``.
    """

    TYPE: ClassVar[int] = 73
    group: GroupId
    first: Slot
    last: Slot
    lean: bool = False
    far: bool = False
    arrives: bool = False


class Learned(PeerMessage, frozen=True, array_like=True, gc=False):
    """Chosen values of consecutive slots from ``first``. ``lengths`` splits the payload; ``prefix`` is the sender's."""

    TYPE: ClassVar[int] = 74
    group: GroupId
    first: Slot
    lengths: tuple[int, ...]
    prefix: Slot


class WantLeader(PeerMessage, frozen=True, array_like=True, gc=False):
    """Sent by a node without a replica of the group that has a command for it and knows no leader."""

    TYPE: ClassVar[int] = 100
    group: GroupId


class Handover(PeerMessage, frozen=True, array_like=True, gc=False):
    """The leader of ``ballot`` has stopped proposing and asks the receiver to take over."""

    TYPE: ClassVar[int] = 75
    group: GroupId
    ballot: Ballot


class Recall(PeerMessage, frozen=True, array_like=True, gc=False):
    """Asks a peer, after a restart, what it remembers of the sender's state.

    Attributes:
        marks: (group, promised ballot, highest accepted slot) for each group.
        durable_to: Position of the last record found on disk.
        voted: For each group, the highest ballot in which the disk has a vote.
    """

    TYPE: ClassVar[int] = 76
    incarnation: bytes
    marks: tuple[tuple[GroupId, Ballot, Slot], ...]
    durable_to: int = 0
    voted: tuple[Ballot, ...] = ()


class Remembered(PeerMessage, frozen=True, array_like=True, gc=False):
    """The response to ``Recall``.

    Attributes:
        trusted: The sender remembers nothing beyond what the Recall reported. Otherwise the requester must recover
            before it votes.
        reason: Why the requester is not trusted. Empty if the sender's own disk is in doubt, so it cannot judge.
        promised: The sender's promise in each group, including ballots that it is preparing.
        sure: False if ``another`` is set but the sender's own disk may be the stale one. The requester should retry.
        another: The sender knows a different disk of the requester.
        latest: The sender knows of no vote in a ballot above the requester's, so no later disk of the requester has
            voted.
        sets: The latest replica set that the sender knows for each group.
        absent: Groups for which the sender has no data and no votes.
    """

    TYPE: ClassVar[int] = 77
    trusted: bool
    reason: str = ""
    promised: tuple[Ballot, ...] = ()
    sure: bool = True
    another: bool = False
    latest: bool = False
    sets: tuple[ReplicaSet, ...] = ()
    absent: tuple[GroupId, ...] = ()


class Rejoin(PeerMessage, frozen=True, array_like=True, gc=False):
    """Sent by an acceptor in doubt to request a fresh ballot above ``above``, prepared without it.

    ``nonce`` identifies the request. ``arrives`` means that the disk is intact and the group is moving to this node.
    """

    TYPE: ClassVar[int] = 78
    group: GroupId
    nonce: int
    above: Ballot = Ballot(0)
    arrives: bool = False


class Rejoined(PeerMessage, frozen=True, array_like=True, gc=False):
    """The response to ``Rejoin``: ``ballot`` was prepared after the request, without the requester.

    Its epoch record is in ``slot``. Once the requester has learned everything up to ``slot``, it may vote in ``ballot``
    and higher ballots.
    """

    TYPE: ClassVar[int] = 79
    group: GroupId
    nonce: int
    ballot: Ballot
    slot: Slot
