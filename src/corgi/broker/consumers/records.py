"""The records of `__groups`: a native consumer group, a classic Kafka group, group settings, or a share group's roster.

The first element is the format, and new fields are only ever appended. A record that this release cannot decode is read
as None, and the group's members rejoin.

A group with members is written in a packed format, which has each distinct subscription once.
``decode_record`` unpacks it.
"""

from collections.abc import Sequence
from functools import lru_cache
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.support.decoding import decode_or_none
from corgi.core.state.consumers.consumer_groups import GROUP_NAME_MAX, SETTINGS_PREFIX

Position = tuple[TopicId, int, Offset]  # with the partition


@lru_cache(maxsize=1024)  # each request of a share consumer needs it
def settings_key(group: str) -> str:
    """Return the key of the record that holds a consumer group's settings. It is stored with the group's own."""
    return SETTINGS_PREFIX + sha256(group.encode()).hexdigest()


def share_settings_key(group: str) -> str:
    """Return the key of a share group's settings while the record under its name is a consumer group's."""
    return settings_key(group) + "/share"


def roster_key(group: str) -> str:
    """Return the key of a share group's roster. It has the reserved prefix, so it is never taken for a group."""
    return settings_key(group) + "/roster"


def check_group_name(group: str) -> None:
    """Raise CorgiError "invalid-argument" unless a group may have this name."""
    if not 1 <= len(group) <= GROUP_NAME_MAX:
        raise CorgiError("invalid-argument", f"a group name must have 1 to {GROUP_NAME_MAX} characters")
    if group.startswith(SETTINGS_PREFIX):
        raise CorgiError("invalid-argument", f"group names that start with {SETTINGS_PREFIX!r} are reserved")


class Subscription(msgspec.Struct, frozen=True, array_like=True, cache_hash=True):
    """The fields of a ``StoredMember`` that members usually have in common."""

    topics: tuple[str, ...]
    pattern: str
    named: tuple[str, ...]


class StoredMember(msgspec.Struct, frozen=True, array_like=True):
    """The part of a member that survives a change of coordinator.

    With a ``pattern``, ``topics`` is the union of its matches and the ``named`` topics. Old records lack the last
    three fields.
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

    @property
    def subscription(self) -> Subscription:
        return Subscription(self.topics, self.pattern, self.named)


class StoredGroup(msgspec.Struct, frozen=True, array_like=True, tag=1, tag_field="format"):
    """A native group.

    It has no owners, since those are in the cursors. ``epoch`` counts membership changes. From feature level 9 on,
    ``first_partitions`` has the number of partitions that each topic had when the group started to consume it.
    """

    slices: int
    epoch: int
    members: tuple[StoredMember, ...]
    first_partitions: tuple[tuple[TopicId, int], ...] = ()


class StoredClassicMember(msgspec.Struct, frozen=True, array_like=True):
    """``protocols`` is in the client's order of preference, with the member's metadata for each."""

    member: str
    instance: str
    client: str
    host: str
    session_ms: int
    rebalance_ms: int
    protocols: tuple[tuple[str, bytes], ...]
    assignment: bytes = b""


class StoredClassic(msgspec.Struct, frozen=True, array_like=True, tag=2, tag_field="format"):
    """``is_assigned`` is true once the leader has sent the assignments. An empty group has no members."""

    generation: int
    is_assigned: bool
    protocol_type: str
    protocol: str
    leader: str
    members: tuple[StoredClassicMember, ...]


class StoredShare(msgspec.Struct, frozen=True, array_like=True, tag=3, tag_field="format"):
    """Group settings, by Kafka's names."""

    settings: dict[str, str]


class StoredRoster(msgspec.Struct, frozen=True, array_like=True, tag=4, tag_field="format"):
    """The digests of a share group's member ids."""

    group: str
    members: tuple[bytes, ...]


class StoredDeletion(msgspec.Struct, frozen=True, array_like=True, tag=5, tag_field="format"):
    """The fence of a consumer group that is being deleted in these ``paxos_groups``."""

    group: str
    paxos_groups: tuple[GroupId, ...]
    is_decided: bool = False


class StoredReset(msgspec.Struct, frozen=True, array_like=True, tag=8, tag_field="format"):
    """A reset that is decided and not complete.

    It moves all ``slices`` of the ``cursors``, and the settled ``sets``. Its client waits for at most ``timeout_ms``.
    Its ``number`` is higher than any that those have stored.
    """

    group: str
    number: int
    token: str
    timeout_ms: int
    slices: int
    cursors: tuple[Position, ...]
    sets: tuple[Position, ...]


class _PackedMember(msgspec.Struct, frozen=True, array_like=True):
    """A ``StoredMember`` with the index of its subscription."""

    member: str
    instance: str
    client: str
    subscription: int
    session_ms: int
    rebalance_ms: int
    assignor: str


class _PackedGroup(msgspec.Struct, frozen=True, array_like=True, tag=6, tag_field="format"):
    """A ``StoredGroup``."""

    slices: int
    epoch: int
    subscriptions: tuple[Subscription, ...]
    members: tuple[_PackedMember, ...]
    first_partitions: tuple[tuple[TopicId, int], ...] = ()


class _PackedClassic(msgspec.Struct, frozen=True, array_like=True, tag=7, tag_field="format"):
    """A ``StoredClassic`` whose members' metadata lacks its start.

    ``references`` has an index into ``prefixes`` for each protocol of each member.
    """

    group: StoredClassic
    prefixes: tuple[bytes, ...]
    references: tuple[tuple[int, ...], ...]


Stored = StoredGroup | StoredClassic | StoredShare | StoredRoster | StoredDeletion | StoredReset

encode_record = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Stored | _PackedGroup | _PackedClassic).decode
_decode_settings = msgspec.msgpack.Decoder(StoredShare).decode


def encode_members(group: StoredGroup) -> bytes:
    return encode_record(_packed(group) if group.members else group)


def encode_classic(group: StoredClassic, prefixes: Sequence[Sequence[bytes]]) -> bytes:
    """Encode a classic group's record. ``prefixes`` has the ``topics_prefix`` of each protocol of each member."""
    if not group.members:
        return encode_record(group)
    indexes: dict[bytes, int] = {}
    members, references = [], []
    for member, its_prefixes in zip(group.members, prefixes, strict=True):
        pairs = zip(member.protocols, its_prefixes, strict=True)
        protocols = tuple([(name, metadata[len(prefix) :]) for (name, metadata), prefix in pairs])
        members.append(replace(member, protocols=protocols))
        references.append(tuple([indexes.setdefault(prefix, len(indexes)) for prefix in its_prefixes]))
    return encode_record(_PackedClassic(replace(group, members=tuple(members)), tuple(indexes), tuple(references)))


def decode_record(body: bytes) -> Stored | None:
    try:
        found: Stored | _PackedGroup | _PackedClassic = _decode(body)
        if isinstance(found, _PackedGroup):
            return _unpacked(found)
        if isinstance(found, _PackedClassic):
            return _unpacked_classic(found)
    except msgspec.DecodeError, ValueError, IndexError:
        return None
    return found


def decode_settings(body: bytes) -> StoredShare | None:
    """Return the settings in a record, or None for another format. A large group's record is not decoded."""
    return decode_or_none(_decode_settings, body)


def _packed(group: StoredGroup) -> _PackedGroup:
    indexes: dict[Subscription, int] = {}
    members = []
    for one in group.members:
        index = indexes.setdefault(one.subscription, len(indexes))
        members.append(
            _PackedMember(one.member, one.instance, one.client, index, one.session_ms, one.rebalance_ms, one.assignor)
        )
    return _PackedGroup(group.slices, group.epoch, tuple(indexes), tuple(members), group.first_partitions)


def _unpacked(group: _PackedGroup) -> StoredGroup:
    members = []
    for one in group.members:
        wanted = group.subscriptions[one.subscription]
        members.append(
            StoredMember(
                one.member, one.instance, one.client, wanted.topics, one.session_ms, one.rebalance_ms, one.assignor,
                wanted.pattern, wanted.named,
            )
        )  # fmt: skip
    return StoredGroup(group.slices, group.epoch, tuple(members), group.first_partitions)


def _unpacked_classic(packed: _PackedClassic) -> StoredClassic:
    members = []
    for member, indexes in zip(packed.group.members, packed.references, strict=True):
        pairs = zip(member.protocols, indexes, strict=True)
        protocols = tuple([(name, packed.prefixes[index] + rest) for (name, rest), index in pairs])
        members.append(replace(member, protocols=protocols))
    return replace(packed.group, members=tuple(members))
