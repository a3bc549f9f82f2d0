"""The requests and responses of a classic group's members, and the state kept for each member."""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from corgi.base.errors import BY_CODE
from corgi.broker.consumers.protocol import topics_prefix
from corgi.broker.consumers.record_sizes import REFERENCE_BYTES, MemberSize
from corgi.broker.consumers.records import StoredClassicMember, encode_record

NEW_MEMBER_S = 300.0  # a new member expires if it waits longer than this for its first generation
NO_GENERATION = -1
NEVER = float("inf")


class Fault:
    """The error numbers in a group's responses."""

    UNKNOWN_MEMBER = BY_CODE["unknown-member"].number
    MEMBER_ID_REQUIRED = BY_CODE["member-id-required"].number
    INCONSISTENT_PROTOCOL = BY_CODE["inconsistent-protocol"].number
    GENERATION_OVER = BY_CODE["generation-over"].number
    REBALANCING = BY_CODE["rebalancing"].number
    INSTANCE_FENCED = BY_CODE["instance-fenced"].number
    TOO_MANY_MEMBERS = BY_CODE["too-many-members"].number
    TOO_LARGE = BY_CODE["record-too-large"].number


class Join(NamedTuple):
    """A JoinGroup request. ``member`` is empty the first time.

    ``takes_ids``: the client can rejoin with an assigned member id (KIP-394). ``skips``: as the leader, it can be asked
    to skip the assignment (KIP-814).
    """

    member: str
    instance: str
    client: str
    host: str
    session_ms: int
    rebalance_ms: int
    protocol_type: str
    protocols: tuple[tuple[str, bytes], ...]
    takes_ids: bool = True
    skips: bool = False


class Joined(NamedTuple):
    """A JoinGroup response. Only the leader receives ``members``: member id, instance id and protocol metadata."""

    error: int
    member: str
    generation: int = NO_GENERATION
    protocol_type: str = ""
    protocol: str = ""
    leader: str = ""
    members: tuple[tuple[str, str, bytes], ...] = ()
    skip_assignment: bool = False


class Sync(NamedTuple):
    """A SyncGroup request. ``assignments`` come from the leader. Old clients send empty protocol names."""

    member: str
    instance: str
    generation: int
    protocol_type: str
    protocol: str
    assignments: Mapping[str, bytes]


class Synced(NamedTuple):
    error: int
    protocol_type: str = ""
    protocol: str = ""
    assignment: bytes = b""


OnJoined = Callable[[Joined], None]
OnSynced = Callable[[Synced], None]


class Member:
    """One member.

    ``joined``: it belongs to the current generation. ``answers``: its responses that are waiting for the record.
    ``prefixes``: the ``topics_prefix`` of each protocol. ``known`` are those of the other members.
    """

    __slots__ = (
        "answers", "assignment", "client", "heard_at", "host", "instance", "join", "joined", "name", "prefixes",
        "protocols", "rebalance_ms", "session_ms", "size", "sync", "synced",
    )  # fmt: skip

    def __init__(self, name: str, request: Join, now: float, known: Collection[bytes]) -> None:
        self.name = name
        self.heard_at = now
        self.assignment = b""
        self.joined = False
        self.synced = False
        self.join: OnJoined | None = None
        self.sync: OnSynced | None = None
        self.answers = 0
        self.instance = request.instance  # permanent: a member that rejoins by id may omit it
        self.update(request, known)

    def update(self, request: Join, known: Collection[bytes]) -> None:
        self.client = request.client
        self.host = request.host
        self.session_ms = request.session_ms
        self.rebalance_ms = request.rebalance_ms
        self.protocols = request.protocols
        self.prefixes = tuple([topics_prefix(metadata, known) for _, metadata in request.protocols])
        self.size = self._size()

    @property
    def protocol_names(self) -> set[str]:
        return {name for name, _ in self.protocols}

    def metadata(self, protocol: str) -> bytes:
        return next((metadata for name, metadata in self.protocols if name == protocol), b"")

    def expires_at(self) -> float:
        """Return when the session expires. A member that is waiting for a response need not send heartbeats."""
        if self.join is not None and not self.joined:
            return self.heard_at + NEW_MEMBER_S
        if self.join is not None or self.sync is not None or self.answers:
            return NEVER
        return self.heard_at + self.session_ms / 1000

    def stored(self) -> StoredClassicMember:
        return StoredClassicMember(
            self.name, self.instance, self.client, self.host, self.session_ms, self.rebalance_ms, self.protocols,
            self.assignment,
        )  # fmt: skip

    def _size(self) -> MemberSize[bytes]:
        """Return the member's size in the record, without its assignment."""
        full_bytes = len(encode_record(self.stored())) - len(self.assignment)
        own_bytes = full_bytes - sum(map(len, self.prefixes)) + len(self.prefixes) * REFERENCE_BYTES
        return MemberSize(full_bytes, own_bytes, {prefix: len(prefix) for prefix in self.prefixes})


def common(members: Iterable[Member]) -> set[str]:
    """Return the protocols that all members support."""
    sets = [member.protocol_names for member in members]
    return set.intersection(*sets) if sets else set()
