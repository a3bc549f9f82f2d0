"""The stored records of consumer groups. This state is derived only from the batches in `__groups`.

A record's key is the group's name, and its value is the complete group as encoded by its coordinator. Null deletes the
group. The state machine does not interpret the value. The record's offset is the version that the next writer must name
in a GROUP_AT guard.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import NamedTuple

from corgi.base import levels
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.levels import Level
from corgi.base.limits import KIB, MIB
from corgi.base.records import decode_internal_batch, encode_batch

GROUP_BYTES_MAX = 4 * MIB  # per record
LEVEL_8_GROUP_BYTES_MAX = 512 * KIB
GROUP_NAME_MAX = 249
ABSENT = -1  # the version of a group that does not exist
SETTINGS_PREFIX = "\0settings/"  # of the keys of all records that are not groups
DELETE_IDLE_GROUPS = "delete unused consumer groups: corgi group delete --idle-for 30d"  # hints are not sent
_FENCE_PREFIX = SETTINGS_PREFIX + "deletion/"
_RESET_PREFIX = SETTINGS_PREFIX + "reset/"


class StoredGroup(NamedTuple):
    version: Offset
    body: bytes


Changes = dict[str, StoredGroup | None]


def encode_group(name: str, body: bytes | None, timestamp_ms: int) -> bytes:
    """Return the batch to append to `__groups`. A body of None deletes the group."""
    return encode_batch([(name.encode(), body, (), timestamp_ms)])


def group_bytes_max(level: Level) -> int:
    """Return the size limit of a record."""
    return GROUP_BYTES_MAX if level >= levels.MANY_GROUPS else LEVEL_8_GROUP_BYTES_MAX


def fence_key(group: str) -> str:
    """Return the key of the record that exists while a consumer group is being deleted (level 8)."""
    return _FENCE_PREFIX + sha256(group.encode()).hexdigest()


def reset_key(group: str) -> str:
    """Return the key of the record that exists while a consumer group is being reset (level 9)."""
    return _RESET_PREFIX + sha256(group.encode()).hexdigest()


def set_times(times_ms: dict[str, int], changes: Mapping[str, int | None]) -> dict[str, int | None]:
    """Set the time of each consumer group, or delete it for None. Return the changes that undo this."""
    before = {name: times_ms.get(name) for name in changes}
    for name, time_ms in changes.items():
        if time_ms is None:
            times_ms.pop(name, None)
        else:
            times_ms[name] = time_ms
    return before


class ConsumerGroups:
    """The consumer groups stored in one Paxos group, by name.

    ``deletion_fences`` has the records with a ``fence_key``, and ``open_resets`` those with a ``reset_key``.

    From feature level 9 on, ``written_ms`` has the elapsed time at which each record was last written. No consumer
    group counts as idle before ``idle_from_ms``, because its use was not recorded or it could not be used.
    """

    __slots__ = ("by_name", "deletion_fences", "idle_from_ms", "open_resets", "written_ms")

    def __init__(self) -> None:
        self.by_name: dict[str, StoredGroup] = {}
        self.deletion_fences: dict[str, StoredGroup] = {}
        self.open_resets: dict[str, StoredGroup] = {}
        self.written_ms: dict[str, int] = {}
        self.idle_from_ms = 0

    def is_fenced(self, name: str) -> bool:
        return bool(self.deletion_fences) and fence_key(name) in self.deletion_fences

    def check_may_commit(self, name: str, level: Level) -> None:
        """Raise CorgiError "unsettled" while a group is being deleted, which would also delete the new offset."""
        if level >= levels.IDLE_GROUPS and self.is_fenced(name):
            raise CorgiError("unsettled", "the consumer group is being deleted")

    def version(self, name: str) -> int:
        found = self.by_name.get(name)
        return ABSENT if found is None else found.version

    def stage(self, batch: Buffer, base_offset: Offset, level: Level = levels.NEWEST) -> Changes:
        """Return the changes that a batch would make. Raises CorgiError, the same on every replica."""
        records = decode_internal_batch(batch, "__groups")
        changes: Changes = {}
        bytes_max = group_bytes_max(level)
        for offset, record in enumerate(records, base_offset):
            try:
                name = (record.key or b"").decode()
            except UnicodeDecodeError:
                raise CorgiError("invalid-argument", "a record of __groups has an invalid group name") from None
            if not 1 <= len(name) <= GROUP_NAME_MAX:
                raise CorgiError("invalid-argument", "a record of __groups has an invalid group name")
            if record.value is not None and len(record.value) > bytes_max:
                raise CorgiError("record-too-large", f"a consumer group's record has at most {bytes_max} bytes")
            changes[name] = None if record.value is None else StoredGroup(Offset(offset), record.value)
        return changes

    def commit(self, changes: Changes) -> Changes:
        """Apply staged changes, and return the changes that undo them."""
        before: Changes = {}
        for name, group in changes.items():
            before[name] = self.by_name.get(name)
            if group is None:
                self.by_name.pop(name, None)
                self.deletion_fences.pop(name, None)
                self.open_resets.pop(name, None)
            else:
                self.by_name[name] = group
                if name.startswith(_FENCE_PREFIX):
                    self.deletion_fences[name] = group
                elif name.startswith(_RESET_PREFIX):
                    self.open_resets[name] = group
        return before
