"""What a record in `__groups` says: a consumer group of Corgi's own kind, a classic one of Kafka's, or a share group.

The first element tells which; fields are only ever added at the end. A record that this release does not understand is
None: the group's members join anew.
"""

from __future__ import annotations

import zlib
from hashlib import sha256

import msgspec
from msgspec.structs import astuple, replace

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.state.consumer_groups import GROUP_NAME_MAX

SETTINGS_PREFIX = "\0settings/"
_LEVEL_2_MEMBER_FIELDS = 6


def kept_in(group: str, groups: int) -> GroupId:
    """The Paxos group that keeps the record of a consumer group."""
    return GroupId(zlib.crc32(group.encode()) % groups)


def settings_key(group: str) -> str:
    """Return the key of the record that holds a consumer group's settings. It is stored with the group's own."""
    return SETTINGS_PREFIX + sha256(group.encode()).hexdigest()


def check_group_name(group: str) -> None:
    """Raise CorgiError "invalid-argument" unless a group may have this name."""
    if not 1 <= len(group) <= GROUP_NAME_MAX:
        raise CorgiError("invalid-argument", f"a group name must have 1 to {GROUP_NAME_MAX} characters")
    if group.startswith(SETTINGS_PREFIX):
        raise CorgiError("invalid-argument", f"group names that start with {SETTINGS_PREFIX!r} are reserved")


class StoredMember(msgspec.Struct, frozen=True, array_like=True):
    """The part of a member that survives a change of coordinator.

    With a ``pattern``, ``topics`` is the union of its matches and the ``named`` topics. The last three fields are set
    only from feature level 3 on, and ``encode_members`` leaves them out while they are empty.
    """

    member: str
    instance: str
    client: str
    topics: tuple[str, ...]
    session_ms: int
    rebalance_ms: int
    assignor: str = ""
    pattern: str = ""
    named: tuple[str, ...] = ()

    @property
    def named_topics(self) -> tuple[str, ...]:
        """The topics that the member subscribed to by name."""
        return self.named if self.pattern else self.topics


class StoredGroup(msgspec.Struct, frozen=True, array_like=True, tag=1, tag_field="format"):
    """Members only: who holds what is in the cursors. ``epoch`` counts the changes of the members."""

    slices: int
    epoch: int
    members: tuple[StoredMember, ...]


class StoredClassicMember(msgspec.Struct, frozen=True, array_like=True):
    """``protocols`` as the client prefers them, with what it says about itself under each. Times in milliseconds."""

    member: str
    instance: str
    client: str
    host: str
    session_ms: int
    rebalance_ms: int
    protocols: tuple[tuple[str, bytes], ...]
    assignment: bytes = b""


class StoredClassic(msgspec.Struct, frozen=True, array_like=True, tag=2, tag_field="format"):
    """``settled``: the leader has assigned; before, members wait for it. No members: the group is empty."""

    generation: int
    settled: bool
    protocol_type: str
    protocol: str
    leader: str
    members: tuple[StoredClassicMember, ...]


class StoredShare(msgspec.Struct, frozen=True, array_like=True, tag=3, tag_field="format"):
    """What is set for a share group, by Kafka's names. Its members are not stored."""

    settings: dict[str, str]


Stored = StoredGroup | StoredClassic | StoredShare

encode_record = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Stored).decode


def encode_members(group: StoredGroup) -> bytes:
    """Encode a group's record. Members that use nothing of feature level 3 get the bytes that release 0.2.0 writes."""
    members = [one if one.assignor or one.pattern else astuple(one)[:_LEVEL_2_MEMBER_FIELDS] for one in group.members]
    return encode_record(replace(group, members=members))


def decode_record(body: bytes) -> Stored | None:
    try:
        found: Stored = _decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    return found
