"""Disk corruption that never damages an entry on more than a minority of the nodes.

The module scans the disks as a restart would, so it knows their contents and any unrepaired damage. It never damages
the last batch of a log, because that cannot be distinguished from a torn write.
"""

from random import Random
from typing import NamedTuple

from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.ports import FaultyRecord, Hole, LogRecord, RecordKind
from corgi.broker.paxos_groups.values import NOWHERE
from corgi.core.log.record import BATCH_HEADER_BYTES, RECORD_HEADER_BYTES, SECOND_HEADER_AT
from corgi.core.log.recovery import Scan
from corgi.lab.sim.cluster import Cluster

RECENT = 40  # records near the end of a log
NEWEST = 8  # records that include the votes not yet known to be chosen
_WITH_VALUE = (RecordKind.ACCEPT, RecordKind.LEARNED, RecordKind.STORE)

_Key = tuple[GroupId, Slot]


class Content(NamedTuple):
    """The contents of one disk.

    ``records`` may be damaged safely, and come with the offset of their batch. ``damaged`` and ``whole`` are the
    entries with at least one such copy. ``covered`` is the last slot in each Paxos group's snapshot.
    """

    records: list[tuple[LogRecord, int]]
    damaged: set[_Key]
    whole: set[_Key]
    covered: dict[GroupId, Slot]

    def lacks(self, key: _Key) -> bool:
        """Return whether the entry is damaged on this disk, or absent because a snapshot replaced it."""
        return key in self.damaged or (key not in self.whole and key[1] <= self.covered.get(key[0], 0))


class Damage:
    """Corrupts disks, drawing only from the faults' random stream."""

    def __init__(self, cluster: Cluster, chance: Random) -> None:
        self._cluster = cluster
        self._chance = chance
        self._doubtful: dict[NodeId, tuple[int, int]] = {}  # nodes with a hole -> earlier starts and recoveries

    @property
    def clean(self) -> bool:
        """Whether all earlier damage has been repaired, so that a disk may be lost now."""
        return not self._in_doubt() and not any(self._content(node).damaged for node in self._cluster.members)

    def flip_values(self, count: int, *, newest: bool = False) -> int:
        """Flip one bit in each of up to ``count`` values, on running or stopped nodes. Return how many were flipped."""
        if self._in_doubt():
            return 0
        members = self._cluster.members
        contents = {node: self._content(node) for node in members}
        flipped = 0
        for _ in range(count):
            node = self._chance.choice(members)
            records = [r for r, _ in contents[node].records if r.kind in _WITH_VALUE and r.payload]
            if newest or self._chance.random() < 0.6:
                records = records[-NEWEST if newest else -RECENT :]
            if not records:
                continue
            record = self._chance.choice(records)
            key = (record.group, record.slot)
            others = sum(contents[other].lacks(key) for other in members if other != node)
            if others + 1 > (1 if self._cluster.sets_change else (len(members) - 1) // 2):
                continue
            contents[node].damaged.add(key)
            self._flip(node, record.position + self._chance.randrange(len(record.payload)))
            flipped += 1
        return flipped

    def flip_outvoted(self, loser: NodeId) -> NodeId:
        """Flip a bit in a value that another node voted for in a higher ballot than ``loser`` did in the same slot.

        Values that the disk does not record as chosen are preferred. Return the node, or 0 if there is no such value.
        """
        process = self._cluster.process_of(loser)
        if process is None or self._in_doubt():
            return NodeId(0)
        votes = {
            (group.id, slot): vote
            for group in process.node.groups
            for slot, vote in group.replica.acceptor.votes.items()
        }
        found = [
            (node, record)
            for node in self._cluster.members
            if node != loser
            for record, _ in self._content(node).records
            if record.kind is RecordKind.ACCEPT
            and (vote := votes.get((record.group, record.slot))) is not None
            and vote.ballot < record.ballot
            and vote.value != record.payload
        ]
        if not found:
            return NodeId(0)
        known: dict[tuple[NodeId, GroupId], Slot] = {}
        for node in {node for node, _ in found}:
            for record, _ in self._content(node).records:
                known[node, record.group] = max(known.get((node, record.group), Slot(0)), record.commit)
        undecided = [(node, record) for node, record in found if record.slot > known[node, record.group]]
        node, record = self._chance.choice(undecided or found)
        self._flip(node, record.position + self._chance.randrange(len(record.payload)))
        return node

    def flip_header(self, node: NodeId) -> bool:
        """Corrupt the header of a record, batch or segment. On a running node, only sealed segments are affected."""
        disk = self._cluster.computers[node].disk
        scanned = disk.scan_from * disk.segment_bytes
        records = [(record, batch) for record, batch in self._content(node).records if record.position >= scanned]
        process = self._cluster.computers[node].process
        if process is not None:
            current = process.wal.segment * disk.segment_bytes
            records = [(record, batch) for record, batch in records if record.position < current]
        if not records:
            return False
        record, batch = self._chance.choice(records)
        segment = record.position - record.position % disk.segment_bytes
        how = self._chance.random()
        if how < 0.4:
            start = record.position - RECORD_HEADER_BYTES
            self._flip(node, start + self._chance.randrange(RECORD_HEADER_BYTES))
        elif how < 0.7:
            self._flip(node, segment + batch + self._chance.randrange(BATCH_HEADER_BYTES))
        else:
            self._flip(node, segment + self._chance.randrange(60))
            self._flip(node, segment + SECOND_HEADER_AT + self._chance.randrange(60))
        self._doubt(node)
        return True

    def lose_segment(self, node: NodeId) -> bool:
        """Delete or truncate a segment of a stopped node. It may be the newest one, or an unused one."""
        computer = self._cluster.computers[node]
        segments = computer.disk.segments
        scanned = [number for number in sorted(segments) if number >= computer.disk.scan_from]
        if not scanned:
            return False
        number = self._chance.choice(scanned)
        if self._chance.random() < 0.5:
            self._cluster.world.note("cluster", f"delete segment {number} of node {node}")
            del segments[number]
        else:
            size = self._chance.choice((0, self._chance.randrange(len(segments[number]))))
            self._cluster.world.note("cluster", f"truncate segment {number} of node {node} to {size} bytes")
            del segments[number][size:]
        computer.disk.damaged = True
        if not segments:
            self._cluster.begin_anew(node)
        self._doubt(node)
        return True

    def _flip(self, node: NodeId, position: int) -> None:
        disk = self._cluster.computers[node].disk
        segment, offset = divmod(position, disk.segment_bytes)
        self._cluster.world.note("cluster", f"flip a bit of node {node} in segment {segment} at {offset}")
        disk.damaged = True
        disk.segments[segment][offset] ^= 1 << self._chance.randrange(8)

    def _doubt(self, node: NodeId) -> None:
        computer = self._cluster.computers[node]
        self._doubtful[node] = (computer.starts, computer.memory.recoveries)

    def _in_doubt(self) -> bool:
        """Return whether a node has a hole that it has not yet recovered from, or a machine is dead."""
        for node, (starts, recoveries) in list(self._doubtful.items()):
            computer = self._cluster.computers[node]
            started = computer.starts > starts and self._cluster.trusted(node)
            if computer.memory.recoveries != recoveries or started or node not in self._cluster.members:
                del self._doubtful[node]
        return bool(self._doubtful) or any(self._cluster.computers[node].dead for node in self._cluster.members)

    def _content(self, node: NodeId) -> Content:
        computer = self._cluster.computers[node]
        segments = computer.disk.segments
        first = min(segments, default=1)  # earlier segments than a restart scans still hold values
        scan = Scan(computer.disk.identity, segment_bytes=computer.disk.segment_bytes, first_segment=first)
        records: list[tuple[LogRecord, int]] = []
        damaged: set[_Key] = set()
        whole: set[_Key] = set()
        for item in scan.records(sorted(segments.items())):
            if isinstance(item, Hole):
                continue
            records.append((item, scan.batch_offset))
            if item.kind not in _WITH_VALUE:
                continue
            if not isinstance(item, FaultyRecord):
                whole.add((item.group, item.slot))
            elif self._counts(node, item):
                damaged.add((item.group, item.slot))
        end = scan.end
        last = end.segment * computer.disk.segment_bytes + end.unsynced
        safe = [(r, batch) for r, batch in records if r.position < last and not isinstance(r, FaultyRecord)]
        if (
            computer.process is not None or computer.disk.undoable
        ) and safe:  # a power loss may remove the last batch and make the previous one the last
            record, batch = safe[-1]
            bare = record.position - record.position % computer.disk.segment_bytes + batch
            safe = [(r, batch) for r, batch in safe if r.position < bare]
        covered = {name.group: name.slot for name in sorted(computer.disk.snapshots)}
        return Content(safe, damaged, whole, covered)

    def _counts(self, node: NodeId, record: FaultyRecord) -> bool:
        """Return whether this damaged copy matters: the node uses it, or a restart may rely on it.

        An intact copy that the node does not know about does not help.
        """
        computer = self._cluster.computers[node]
        if computer.process is None or record.position >= computer.disk.scan_from * computer.disk.segment_bytes:
            return True
        return computer.process.node.groups[record.group].slots.position(record.slot) in (record.position, NOWHERE)
