"""The names and formats of a backup's objects (ADR 23). Every decoder raises CorgiError "backup-damaged"."""

import hashlib
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Annotated

import msgspec
from msgspec import Meta

from corgi.base import levels
from corgi.base.batches.objects import is_object
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.base.limits import GROUPS_MAX, MEMORY_GROUPS_MAX
from corgi.core.log.snapshot import decode_header, read_sections
from corgi.core.state.machine import Machine
from corgi.core.state.snapshots.snapshot_restore import Restorer

FORMAT = 1
MANIFESTS = "backups"
GROUPS = "groups"
INDEX = ".index"
_DIGEST_BYTES = 32

_NAME = re.compile(r"^groups/\d{1,4}/([0-9a-f]{16})(-\d{1,9})?\.[a-z]{1,10}\Z")
_Name = Annotated[str, Meta(pattern=_NAME.pattern)]
_Count = Annotated[int, Meta(ge=0)]


class Stored(msgspec.Struct, frozen=True):
    """A reference to an object."""

    name: _Name
    size: _Count
    sha256: str

    @classmethod
    def of(cls, name: str, content: bytes) -> Stored:
        return cls(name, len(content), hashlib.sha256(content).hexdigest())

    def check(self, content: bytes) -> bytes:
        """Return ``content`` if it is this object."""
        if len(content) != self.size:
            raise CorgiError("backup-damaged", f"{self.name} has {len(content)} bytes instead of {self.size}")
        if Stored.of(self.name, content) != self:
            raise CorgiError("backup-damaged", f"{self.name} fails its checksum")
        return content


class PackIndex(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a pack: the slot and length of each value, in order."""

    pack: Stored
    slots: list[Slot]
    lengths: list[_Count]

    def values(self, content: bytes) -> Iterator[tuple[Slot, memoryview]]:
        """Yield the values of the verified pack."""
        view, at = memoryview(content), 0
        for slot, length in zip(self.slots, self.lengths, strict=True):
            yield slot, view[at : at + length]
            at += length


_decode_pack_index = msgspec.msgpack.Decoder(PackIndex).decode


class GroupBackup(msgspec.Struct, frozen=True):
    """One Paxos group.

    Attributes:
        lost: The live slots that the backup lacks: values that were corrupt on every replica, and objects.
        declared: The objects among them that an operator had declared lost. Release 0.5.0 has no such field.
    """

    group: GroupId
    slot: Slot
    snapshot: Stored
    indexes: tuple[Stored, ...]
    lost: tuple[Slot, ...] = ()
    declared: tuple[Slot, ...] = ()


class Manifest(msgspec.Struct, frozen=True):
    """A finished backup. ``size`` is the bytes that a restore reads, and ``uploaded`` the part that it added.

    ``unavailable`` has the memory groups that it lacks although they had topics, and so may have had schedules.
    """

    cut: int
    time_ms: Annotated[int, Meta(ge=0, le=2**43)]
    cluster: str
    groups: Annotated[int, Meta(ge=1, le=GROUPS_MAX)]
    memory_groups: Annotated[int, Meta(ge=0, le=MEMORY_GROUPS_MAX)]
    level: int
    size: _Count
    uploaded: _Count
    parts: Annotated[tuple[GroupBackup, ...], Meta(min_length=1)]
    unavailable: tuple[GroupId, ...] = ()

    @property
    def omitted_objects(self) -> int:
        """The number of objects that the backup lacks although the cluster may still have them."""
        return sum(len(set(filter(is_object, part.lost)).difference(part.declared)) for part in self.parts)

    @property
    def omitted_memory_groups(self) -> list[int]:
        """The memory groups that had no topics, were unavailable, or were below feature level 9."""
        included = {part.group for part in self.parts}
        return [number for number in range(self.groups, self.groups + self.memory_groups) if number not in included]

    @property
    def complete(self) -> bool:
        """Whether the backup has everything that the cluster had not lost."""
        return not (self.omitted_objects or self.unavailable)

    @property
    def id(self) -> str:
        """The name by which users select the backup."""
        return f"{datetime.fromtimestamp(self.time_ms // 1000, UTC):%Y%m%dT%H%M%SZ}-{self.cut & 0xFFFF_FFFF:08x}"


_decode_manifest = msgspec.json.Decoder(Manifest).decode


class _Envelope(msgspec.Struct, frozen=True):
    format: int
    sha256: str
    manifest: msgspec.Raw


_decode_envelope = msgspec.json.Decoder(_Envelope).decode


def manifest_name(backup_id: str) -> str:
    return f"{MANIFESTS}/{backup_id}.json"


def object_name(group: int, cut: int, suffix: str) -> str:
    return f"{GROUPS}/{group}/{cut:016x}{suffix}"


def cut_of(name: str) -> int | None:
    """Return the cut that an object was copied from, or None if the name is not one of ours."""
    found = _NAME.match(name)
    return int(found[1], 16) if found else None


def encode_manifest(manifest: Manifest) -> bytes:
    body = msgspec.json.encode(manifest)
    return msgspec.json.encode(_Envelope(FORMAT, hashlib.sha256(body).hexdigest(), msgspec.Raw(body))) + b"\n"


def decode_manifest(name: str, content: bytes) -> Manifest:
    """Decode a manifest. Also raises "unsupported-version" for one from a newer release."""
    try:
        envelope = _decode_envelope(content)
        if envelope.format != FORMAT:
            raise _too_new(name)
        if hashlib.sha256(envelope.manifest).hexdigest() != envelope.sha256:
            raise CorgiError("backup-damaged", f"{name} fails its checksum")
        manifest = _decode_manifest(envelope.manifest)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise CorgiError("backup-damaged", f"{name} is not a valid manifest: {error}") from None
    if manifest.level > levels.NEWEST:
        raise _too_new(name)
    return manifest


def _too_new(name: str) -> CorgiError:
    return CorgiError("unsupported-version", f"{name} was written by a newer release", hint="use that release")


def encode_index(index: PackIndex) -> bytes:
    body = msgspec.msgpack.encode(index)
    return hashlib.sha256(body).digest() + body


def decode_index(name: str, content: bytes) -> PackIndex:
    body = content[_DIGEST_BYTES:]
    if hashlib.sha256(body).digest() != content[:_DIGEST_BYTES]:
        raise CorgiError("backup-damaged", f"{name} fails its checksum")
    try:
        index = _decode_pack_index(body)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise CorgiError("backup-damaged", f"{name} is not a valid pack index: {error}") from None
    if len(index.slots) != len(index.lengths) or sum(index.lengths) != index.pack.size:
        raise CorgiError("backup-damaged", f"{name} does not describe its pack")
    return index


def decode_state(content: bytes, group: GroupId, slot: Slot, first_groups: int) -> Machine:
    """Decode the snapshot of a group, which must be at ``slot``. ``first_groups`` is the count at bootstrap."""
    restorer = Restorer(group, first_groups)
    try:
        if decode_header(content)[:2] != (group, slot):
            raise CorgiError("snapshot-damaged", "it belongs to another group or slot")
        for kind, body in read_sections(memoryview(content)):
            restorer.take(kind, body)
        restorer.finish()
    except CorgiError as error:
        raise CorgiError("backup-damaged", f"the snapshot of Paxos group {group}: {error.message}") from None
    machine = Machine(group, first_groups)
    restorer.adopt_into(machine)
    machine.take_appended()
    return machine


def live_slots(machine: Machine) -> set[Slot]:
    """Return the slots whose values or objects hold the batches of the group's partitions."""
    return {
        Slot(block.slot + relative)
        for log in machine.partitions.values()
        for block, start, stop in log.stored_ranges()
        for relative in block.slots[start:stop]
    }
