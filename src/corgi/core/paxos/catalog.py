"""All messages between nodes by their frame type, and the version of that protocol."""

from corgi.base.levels import NEWEST, PEER_VERSIONS
from corgi.core.paxos.messages import (
    Accept,
    Accepted,
    AskReadSlot,
    BallotConfirmed,
    Commit,
    ConfirmBallot,
    Forward,
    ForwardRefused,
    Handover,
    LeaderLives,
    Learn,
    Learned,
    PeerMessage,
    Prepare,
    Promise,
    ReadSlotFound,
    Recall,
    Refuse,
    Rejoin,
    Rejoined,
    Remembered,
    Round,
    WantLeader,
)
from corgi.core.paxos.node_messages import (
    Announce,
    Answer,
    AskMeta,
    AskSnapshot,
    CopyKept,
    CutReply,
    CutRequest,
    DirectorySync,
    FeatureLevel,
    Gossip,
    Heartbeat,
    HeartbeatReply,
    KeepCopy,
    Knock,
    LinkProbe,
    LoadReport,
    MetaUpdate,
    Outcomes,
    Part,
    PeerHello,
    Question,
    ReadSlot,
    ReadSlots,
    SlotRead,
    SlotsRead,
    SnapshotOffer,
    SnapshotPart,
)
from corgi.core.paxos.relay_messages import Relayed, RelayFetch, RelayLookup

PEER_TYPES: dict[int, type[PeerMessage]] = {
    message.TYPE: message
    for message in (
        Gossip, HeartbeatReply, Knock,
        Prepare, Promise, Refuse, LeaderLives, Accept, Accepted, Commit, Forward, ForwardRefused, Learn, Learned,
        Handover, Recall, Remembered, Rejoin, Rejoined, ReadSlot, SlotRead, SnapshotOffer, AskSnapshot, SnapshotPart,
        ReadSlots, SlotsRead, FeatureLevel, Question, Answer, Outcomes, Announce, AskMeta, MetaUpdate, WantLeader,
        CutRequest, CutReply, KeepCopy, CopyKept, LoadReport, LinkProbe, Round, Part,
        ConfirmBallot, BallotConfirmed, AskReadSlot, ReadSlotFound,
        Heartbeat, PeerHello,
        DirectorySync,
        RelayFetch, RelayLookup, Relayed,
    )
}  # fmt: skip
# Versions 2 to 4 added message types; each later one adds a feature level. An unknown type closes the link.
PEER_VERSION = PEER_VERSIONS[NEWEST]
PEER_VERSION_MIN = 13  # that of release 0.11.0
