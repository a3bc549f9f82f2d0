"""Reading the data folder of a stopped node, for a recovery. Nothing in it is changed."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast

from corgi.base.cluster.command import Buffer, check_value
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.levels import Level
from corgi.base.ports import Hole, Network, SnapshotName, Wal
from corgi.broker.node.node import Node
from corgi.broker.options import NodeOptions
from corgi.broker.paxos_groups.group import Group
from corgi.core.log.record import LogIdentity
from corgi.core.log.recovery import Scan
from corgi.core.log.snapshot import name_of, stem
from corgi.server.runtime.clock import MonotonicClock, system_random
from corgi.server.runtime.folder import SNAPSHOTS, WAL, Identity, read_identity
from corgi.server.runtime.segments import open_segments, segment_numbers, segment_path
from corgi.server.runtime.snapshots import SUFFIX


class Survivor:
    """The state that a node would have after its startup scan. The caller holds the folder's lock.

    ``members`` is used if the folder does not record its founders. Raises the errors of ``Folder.open``.

    Attributes:
        damaged: The log has a hole, so votes may be missing.
    """

    def __init__(self, path: Path, members: tuple[NodeId, ...], segment_bytes: int) -> None:
        self.path = path
        self.identity = identity = read_identity(path)
        self.id = NodeId(identity.node)
        self.damaged = False
        self._segment_bytes = segment_bytes
        segments = segment_numbers(path / WAL) if (path / WAL).is_dir() else []
        # The scan only asks for the size and the list of the segments, and sends nothing.
        wal = cast("Wal", SimpleNamespace(segment_bytes=segment_bytes, segments=lambda: segments))
        options = _options(identity, members)
        self.node = Node(options, MonotonicClock(), system_random(), wal, cast("Network", SimpleNamespace()))
        first = self.node.storage.snapshots.restore(self._snapshot_names(), self._snapshot, lambda *_: None)
        scan = Scan(LogIdentity(options.cluster, self.id), segment_bytes=segment_bytes, first_segment=first)
        for record in scan.records(open_segments(path / WAL, first)) if segments else ():
            self.damaged |= isinstance(record, Hole) and not record.lazy
            self.node.recover(record)
        self.node.replication.apply_queue.flush()

    def group(self, number: GroupId) -> Group | None:
        """Return this node's replica of a Paxos group, if it has anything of it."""
        group = self.node.groups[number] if number < len(self.node.groups) else None
        if group is None or group.is_absent or not (group.replica.prefix or group.replica.acceptor.votes):
            return None
        return group

    def chosen_value(self, group: Group, slot: Slot) -> Buffer | None:
        """Return the value of a slot that this node knows to be chosen, if it is here and intact."""
        if slot > group.replica.prefix or slot in group.values.faulty[group.id]:
            return None
        if (value := group.values.in_memory(group.id, slot)) is not None:
            return value
        if (position := group.slots.position(slot)) < 0:
            return None
        segment, offset = divmod(position, self._segment_bytes)
        with contextlib.suppress(OSError, CorgiError), segment_path(self.path / WAL, segment).open("rb") as file:
            value = os.pread(file.fileno(), group.slots.length(slot), offset)
            check_value(value)
            return value
        return None

    def _snapshot_names(self) -> list[SnapshotName]:
        names = filter(None, (name_of(path.stem) for path in self._snapshot_paths()))
        return sorted(names, key=lambda name: (name.group, -name.slot, -name.first_segment))

    def _snapshot_paths(self) -> Iterator[Path]:
        return (self.path / SNAPSHOTS).glob(f"*{SUFFIX}")

    def _snapshot(self, name: SnapshotName) -> memoryview:
        try:
            return memoryview((self.path / SNAPSHOTS / f"{stem(name)}{SUFFIX}").read_bytes())
        except OSError as error:
            raise CorgiError("snapshot-damaged", str(error)) from None


def _options(identity: Identity, members: tuple[NodeId, ...]) -> NodeOptions:
    node, founders = NodeId(identity.node), tuple(map(NodeId, identity.founders)) or members
    return NodeOptions(
        node,
        bytes.fromhex(identity.cluster),
        bytes.fromhex(identity.incarnation),
        identity.boot,
        tuple(sorted({node, *founders})),
        groups=identity.groups,
        memory_groups=identity.memory_groups,
        level=Level(identity.level),
        founders=founders,
        tail_bytes_max=0,
    )
