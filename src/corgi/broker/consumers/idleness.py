"""The query for how long consumer groups have been idle: without members, and without commits.

Each Paxos group stores, in its own elapsed time, when it last applied a commit of a consumer group and when it last
wrote the group's record, which the departure of the last member does. A group is idle for the shortest of those times.

A group is never idle if it has anything besides plain offsets, because its deletion could lose or repeat jobs:

- a settled set. Polls of an empty queue write nothing, so its last use is unknown as well.
- an offset in a retry or dead-letter topic, which is the state of those letters.
- an offset in a mirror's copy or a frozen topic. Its consumers are in another cluster.
- a filter, or share settings.
"""

from collections.abc import Iterator

import msgspec

from corgi.base.ids import GroupId, TopicId
from corgi.base.topics.part_names import holds_letters
from corgi.broker.consumers.records import (
    StoredClassic,
    StoredGroup,
    StoredRoster,
    decode_record,
    roster_key,
    share_settings_key,
)
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.core.state.consumers.consumer_groups import SETTINGS_PREFIX
from corgi.core.state.consumers.coordinators import kept_in

QUERY_NUMBER = 70


class IdlenessOf(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A query for one consumer group, or without a ``name`` for all that are stored in ``homes`` (None for any).

    The answer for one group does not consider its filters.
    """

    name: str = ""
    homes: tuple[GroupId, ...] | None = None


class Idleness(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How long one part of a consumer group has been unused. It is 0 for a part that keeps the group."""

    name: str
    idle_ms: int = 0


class IdlenessReader:
    """Answers the query ``kind``."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self.kind = QueryKind(QUERY_NUMBER, IdlenessOf, Idleness, self._rows)

    def _rows(self, group: PaxosGroup, asked: IdlenessOf) -> Iterator[Idleness | None]:
        if asked.name:
            yield from self._of_one(group, asked.name)
            return
        for row in self._of_all(group):
            is_wanted = row is not None and (asked.homes is None or self._home(row.name) in asked.homes)
            yield row if is_wanted else None

    def _of_one(self, group: PaxosGroup, name: str) -> list[Idleness | None]:
        machine = group.machine
        has_sets = any(machine.settled.of_group(name))
        if has_sets or any(self._keeps(group, key.topic, key.partition) for key, _ in machine.cursors.of_group(name)):
            return [Idleness(name)]
        return [self._of_record(group, name), self._of_record(group, roster_key(name)), self._of_cursors(group, name)]

    def _of_all(self, group: PaxosGroup) -> Iterator[Idleness | None]:
        machine = group.machine
        for name in list(machine.consumer_groups.by_name):
            yield self._of_record(group, name)
        for name in list(machine.cursors.groups()):
            yield self._of_cursors(group, name)
        kept: set[str] = set()
        for place, log in list(machine.partitions.items()):
            kept.update(log.filters, machine.settled.by_partition.get(place, ()))
            if place in machine.cursors.by_partition and self._keeps(group, *place):
                kept.update([name for name, _ in machine.cursors.by_partition[place]])
            yield None
        yield from map(Idleness, sorted(kept))

    def _of_record(self, group: PaxosGroup, name: str) -> Idleness | None:
        records = group.machine.consumer_groups
        kept = records.by_name.get(name)
        if kept is None:
            return None
        stored = decode_record(kept.body)
        if name.startswith(SETTINGS_PREFIX):
            return Idleness(stored.group) if isinstance(stored, StoredRoster) else None
        if not isinstance(stored, StoredGroup | StoredClassic) or stored.members:
            return Idleness(name)
        if share_settings_key(name) in records.by_name:
            return Idleness(name)
        return self._since(group, name, records.written_ms.get(name, 0))

    def _of_cursors(self, group: PaxosGroup, name: str) -> Idleness | None:
        cursors = group.machine.cursors
        return self._since(group, name, cursors.committed_ms.get(name, 0)) if name in cursors.groups() else None

    def _since(self, group: PaxosGroup, name: str, used_ms: int) -> Idleness:
        if group.is_gated or group.machine.backups.paused:
            return Idleness(name)
        since_ms = max(used_ms, group.machine.consumer_groups.idle_from_ms)
        return Idleness(name, max(self._host.elapsed_ms(group.id) - since_ms, 0))

    def _keeps(self, group: PaxosGroup, topic: TopicId, partition: int) -> bool:
        """Return whether an offset in this partition keeps its consumer group."""
        log = group.machine.partitions.get((topic, partition))
        found = self._host.meta.topics.by_id.get(topic)
        return log is None or log.dormant or found is None or holds_letters(found.name)

    def _home(self, name: str) -> GroupId:
        return kept_in(name, self._host.options.groups)
