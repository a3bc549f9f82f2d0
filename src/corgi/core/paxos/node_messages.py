"""The messages between nodes that are not part of consensus.

They carry handshakes, heartbeats, gossip, metadata, queries, repairs, snapshots, backups and loads. The rules of
``core/paxos/messages`` apply to them too.
"""

from enum import IntEnum
from typing import Annotated, ClassVar

import msgspec

from corgi.base.cluster.gossip import Packet
from corgi.base.cluster.impairments import Impairment
from corgi.base.cluster.incarnation import FoundingState
from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.base.ids import Ballot, GroupId, LeaderEpoch, NodeId, Offset, Origin, Slot
from corgi.base.levels import FIRST, Level
from corgi.core.paxos.messages import PeerMessage


class Outcomes(PeerMessage, frozen=True, array_like=True, gc=False):
    """The results of forwarded commands, from the group's state.

    Attributes:
        origin: The receiver's latest origin known to the group.
        outcomes: For each command: counter, error, appends as (error, offset), log time and detail.
        meta_end: The receiver must know `__meta/0` up to this offset before it reports the results.
    """

    TYPE: ClassVar[int] = 94
    group: GroupId
    origin: Origin
    outcomes: tuple[tuple[int, int, tuple[tuple[int, int], ...], int, str], ...]
    meta_end: Offset = Offset(0)


class Announcement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Announces that the sender leads ``group`` in ``ballot``.

    Attributes:
        members: The replica set.
        learners: Nodes that should copy the group.
        lives: The sender still leads and has a majority.
        whole: A majority of the members has all of the group's data, so other nodes may drop it.
        restricted: Too few members have disk space for messages.
    """

    group: GroupId
    ballot: Ballot
    epoch: LeaderEpoch
    members: ReplicaSet
    learners: tuple[NodeId, ...]
    lives: bool
    whole: bool
    restricted: bool
    level: Level = FIRST  # the group's feature level
    admitted: int = 0  # the highest ``SpaceUse`` for which a majority has space


class Announce(PeerMessage, frozen=True, array_like=True, gc=False):
    """The groups that the sender leads, and the offset up to which it knows `__meta/0`."""

    TYPE: ClassVar[int] = 81
    groups: tuple[Announcement, ...]
    meta_end: Offset


class AskMeta(PeerMessage, frozen=True, array_like=True, gc=False):
    """Requests the changes in `__meta/0` from offset ``end`` on."""

    TYPE: ClassVar[int] = 82
    end: Offset


class MetaUpdate(PeerMessage, frozen=True, array_like=True, gc=False):
    """Changes to topics and nodes. The payload is a ``state.metadata.catalog.Update``."""

    TYPE: ClassVar[int] = 83


class DirectorySync(PeerMessage, frozen=True, array_like=True, gc=False):
    """The sender's ``version`` of the user directory. A payload is a ``broker.users.copy.Update`` that leads to it.

    Attributes:
        asks: The sender requests an update.
        awaits: The sender wants to be notified once the receiver has this version.
    """

    TYPE: ClassVar[int] = 113
    version: int
    asks: bool = False
    awaits: int = 0


class ReadSlot(PeerMessage, frozen=True, array_like=True, gc=False):
    """Requests the value of a chosen slot that is corrupt on the sender's disk.

    ``ballot`` is that of the corrupt record, if known. A peer that has only a vote in the slot returns that vote.
    """

    TYPE: ClassVar[int] = 84
    group: GroupId
    slot: Slot
    ballot: Ballot = Ballot(0)


class SlotRead(PeerMessage, frozen=True, array_like=True, gc=False):
    """The response to ``ReadSlot``, with the value as payload.

    ``found`` is False if the sender cannot read the value either. ``ballot`` is 0 for a chosen value. Otherwise the
    sender voted for the value in that ballot and does not know whether it is chosen.
    """

    TYPE: ClassVar[int] = 85
    group: GroupId
    slot: Slot
    found: bool
    ballot: Ballot = Ballot(0)


class ReadSlots(PeerMessage, frozen=True, array_like=True, gc=False):
    """``ReadSlot`` for several slots, with one ballot per slot."""

    TYPE: ClassVar[int] = 89
    group: GroupId
    slots: tuple[Slot, ...]
    ballots: tuple[Ballot, ...]


class SlotsRead(PeerMessage, frozen=True, array_like=True, gc=False):
    """Values of chosen slots; ``lengths`` splits the payload. Other requested slots are answered individually."""

    TYPE: ClassVar[int] = 90
    group: GroupId
    slots: tuple[Slot, ...]
    lengths: tuple[int, ...]


class SnapshotOffer(PeerMessage, frozen=True, array_like=True, gc=False):
    """Offers a snapshot taken at ``slot``, because the requested values are too many or no longer in the log."""

    TYPE: ClassVar[int] = 86
    group: GroupId
    slot: Slot
    size: int


class AskSnapshot(PeerMessage, frozen=True, array_like=True, gc=False):
    """Requests snapshot bytes from ``offset`` on. A few requests may be outstanding at once."""

    TYPE: ClassVar[int] = 87
    group: GroupId
    slot: Slot
    offset: int


class SnapshotPart(PeerMessage, frozen=True, array_like=True, gc=False):
    """A part of a snapshot, as the payload."""

    TYPE: ClassVar[int] = 88
    group: GroupId
    slot: Slot
    offset: int


class FeatureLevel(PeerMessage, frozen=True, array_like=True, gc=False):
    """The feature level recorded in the sender's data folder.

    ``gone`` lists members that upgrades no longer wait for. ``founders`` are the nodes that first hosted the groups.
    """

    TYPE: ClassVar[int] = 91
    level: int
    gone: tuple[NodeId, ...] = ()
    founders: tuple[NodeId, ...] = ()


class Question(PeerMessage, frozen=True, array_like=True, gc=False):
    """Queries the leader of a group for part of its state.

    The payload is the query, encoded according to ``kind``. ``number`` is the sender's request id. If ``current`` is
    False, the leader may answer from its applied state without a barrier.
    """

    TYPE: ClassVar[int] = 92
    number: int
    group: GroupId
    kind: int
    patience_ms: int
    current: bool = True


class Answer(PeerMessage, frozen=True, array_like=True, gc=False):
    """One part of the response to a ``Question``, with the rows as payload.

    ``error`` is nonzero on failure. For "not-leader", ``leader`` is the leader that the sender knows.
    """

    TYPE: ClassVar[int] = 93
    number: int
    error: int = 0
    leader: NodeId = NodeId(0)
    part: int = 0
    last: bool = True


class Lead(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The per-group entry of a heartbeat.

    Attributes:
        ballot: The ballot that the sender leads or follows.
        prefix: The sender's chosen prefix.
        quorum_age_ms: Time since that ballot's leader last had a majority, or -1 if the sender sees no live leader.
            Less than the suspicion time may be reported as 0.
        learner: The sender is not in the replica set.
    """

    group: GroupId
    ballot: Ballot
    prefix: Slot
    quorum_age_ms: int
    learner: bool = False


class Speed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How fast a node has been in the last second.

    Attributes:
        sync_us: The usual duration of a sync, or 0 if it is unknown.
        late_percent: The share of the time for which its event loop was late.
        cpu_percent: The CPU time that it used, as a share of one core.
        written_kib: What it wrote to its log, per second.
    """

    sync_us: int = 0
    late_percent: int = 0
    cpu_percent: int = 0
    written_kib: int = 0


class Vitals(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's report on its own progress (``broker/peers/progress``).

    Attributes:
        impairments: Its own faults, and those of its links.
        proven: The peers to which its data link has delivered a probe quickly.
        stalled_bytes: The most that one of its stalled links had delivered, which sets the size of probes.
        congested: Messages wait in a queue on one of its data links.
        resting: It is impaired, was recently, or is warming up, and should not be given leadership.
        lag_ms: The time that it needs for the chosen values that it lacks, or -1 if unknown (``peers/lag``).
    """

    speed: Speed = Speed()
    impairments: tuple[Impairment, ...] = ()
    proven: tuple[NodeId, ...] = ()
    stalled_bytes: int = 0
    congested: bool = False
    resting: bool = False
    lag_ms: int = 0


class Flow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's report on the data link to the receiver (``broker/links``).

    Attributes:
        received: The bytes that have arrived from the receiver on the current connection.
        backlog_ms: The age of the oldest message for the receiver that may not have arrived, or awaits a sync.
        busy: The Paxos groups that the sender leads, in which commands have to wait.
        lag_bytes: The size of the chosen values that the receiver lacks, or -1 if it is unknown.
        bytes_per_s: What the link to the receiver has been delivering.
    """

    received: int
    backlog_ms: int = 0
    busy: tuple[GroupId, ...] = ()
    lag_bytes: int = 0
    bytes_per_s: int = 0


class Part(PeerMessage, frozen=True, array_like=True, gc=False):
    """The bytes from ``offset`` on of a large message's payload.

    A ``lane`` carries one message at a time, which has a ``number``. The last part has the message's frame type as
    ``kind``, and its encoded ``header``.
    """

    TYPE: ClassVar[int] = 121
    lane: int
    number: int
    offset: Annotated[int, msgspec.Meta(ge=0)]
    kind: int = 0
    header: bytes = b""


class LinkProbe(PeerMessage, frozen=True, array_like=True, gc=False):
    """A large payload that tests a data link."""

    TYPE: ClassVar[int] = 119


class Heartbeat(PeerMessage, frozen=True, array_like=True, gc=False):
    """A heartbeat, shared by all groups of a node pair and sent on a separate connection.

    ``echo`` is the highest ``number`` received. ``disk_age_ms`` is the age of the sender's oldest unsynced record: a
    leader with a stalled disk counts as dead.
    """

    TYPE: ClassVar[int] = 80
    number: int
    echo: int
    wall_ms: int
    disk_age_ms: int
    leads: tuple[Lead, ...]
    unfit: bool = False  # the sender cannot lead: it is stopping, not voting or out of space
    durable_to: int = 0  # position of its last durable record; 0 while it may not vote
    full: bool = False  # it has no disk space for the next log segment
    barred: bool = False  # equals ``unfit``
    asks: bool = False  # requests an immediate echo
    memory_unfit: bool = False  # ``unfit`` for memory groups; also set while they are in doubt
    memory_barred: bool = False  # ``barred`` for memory groups
    lacking: tuple[GroupId, ...] = ()  # groups whose values the sender is still fetching
    idle: bool = False  # the sender has no work, and allows the receiver to pause
    pause_ms: int = 0  # the next heartbeat comes this much later than usual
    date_shift: int | None = None  # the cluster's date minus ``wall_ms``, if known
    confirmed_shift: int | None = None  # the same for the confirmed date
    memory_full: bool = False  # it is near its memory limit
    store_reach: int = 0  # a ``Reach``: whether it can use the object store
    vitals: Vitals | None = None
    received: int | None = None  # bytes that have arrived on the receiver's data link; None while it is not being read
    version: int = 0  # of the sender's entries
    since: int = 0  # ``leads`` has only the changes after this version; 0 if it is complete
    known: int = 0  # the version of the receiver's entries that the sender has
    slack_ms: int = 0  # like ``pause_ms``, but the sender is busy and gets no more patience
    flow: Flow | None = None
    admitted: int = 0  # with ``full``, the highest ``SpaceUse`` that its reserve still admits


class HeartbeatReply(Heartbeat, frozen=True, array_like=True, gc=False):
    """A heartbeat sent only in response to the receiver's heartbeats. It does not solicit further ones."""

    TYPE: ClassVar[int] = 98


class CutStep(IntEnum):
    """The steps of a backup's cut."""

    BEGIN = 1  # propose the first barrier and pause writes
    END = 2  # propose the second barrier and resume writes
    ABORT = 3  # resume writes and discard the cut


class CutRequest(PeerMessage, frozen=True, array_like=True, gc=False):
    """Asks the leader of ``groups`` to take a step of a cut."""

    TYPE: ClassVar[int] = 114
    cut: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
    step: CutStep
    groups: tuple[GroupId, ...]
    pause_ms: int


class CutReply(PeerMessage, frozen=True, array_like=True, gc=False):
    """Reports that a step is applied in one group. ``slot`` is that of the first barrier, or 0 if the step failed."""

    TYPE: ClassVar[int] = 115
    cut: int
    step: CutStep
    group: GroupId
    slot: Slot = Slot(0)
    paused_us: int = 0
    added_groups: int = 0  # in group 0: the number of Paxos groups created after the bootstrap


class KeepCopy(PeerMessage, frozen=True, array_like=True, gc=False):
    """Asks a learner to keep its copy until the replica set change of ``ballot`` is decided."""

    TYPE: ClassVar[int] = 116
    group: GroupId
    ballot: Ballot


class CopyKept(PeerMessage, frozen=True, array_like=True, gc=False):
    """The response to ``KeepCopy``: the promise is durable."""

    TYPE: ClassVar[int] = 117
    group: GroupId
    ballot: Ballot


_Figure = Annotated[int, msgspec.Meta(ge=0)]


class GroupLoad(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A group's smoothed ``traffic`` in bytes written per second, its ``bytes`` on one disk, and their recent peaks."""

    traffic: _Figure = 0
    bytes: _Figure = 0
    peak_traffic: _Figure = 0
    peak_bytes: _Figure = 0


class LoadReport(PeerMessage, frozen=True, array_like=True, gc=False):
    """The load of groups that the sender leads."""

    TYPE: ClassVar[int] = 118
    loads: dict[GroupId, GroupLoad]


class Gossip(PeerMessage, frozen=True, array_like=True, gc=False):
    """A gossip packet, plus the clock, disk and memory fields of a heartbeat."""

    TYPE: ClassVar[int] = 97
    packet: Packet
    wall_ms: int
    durable_to: int
    full: bool
    date_shift: int | None = None
    confirmed_shift: int | None = None
    memory_full: bool = False


class PeerHello(PeerMessage, frozen=True, array_like=True, gc=False):
    """The first frame that each side sends on a peer connection.

    ``purpose`` is "data", "beat", "knock" or "found". ``incarnation`` identifies the sender's disk.
    """

    TYPE: ClassVar[int] = 96
    version_min: int
    version_max: int
    cluster: bytes
    node: NodeId
    incarnation: bytes
    boot: int
    purpose: str
    groups: int
    memory_groups: int = 0
    target: int = 0  # the node that the sender dialled, or 0
    # Where clients reach the sender, natively and by Kafka listener.
    advertised: tuple[str, int] | None = None
    kafka: dict[str, tuple[str, int]] | None = None
    founding: FoundingState | None = None  # None in a cluster of an earlier release, below feature level 4


class Knock(PeerMessage, frozen=True, array_like=True, gc=False):
    """Asks the receiver to dial the sender, which has the higher node id, at this address."""

    TYPE: ClassVar[int] = 99
    host: Annotated[str, msgspec.Meta(pattern=r"^[\w.:%-]{1,253}\Z")]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
