"""Adapters between the node and its storage, which deliver I/O completions through the driver as events."""

import logging
from collections.abc import Callable, Sequence

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Position
from corgi.base.ports import SnapshotName, Stored
from corgi.broker.node.node import Node
from corgi.core.log.snapshot import stem
from corgi.server.runtime.disk import DiskLog
from corgi.server.runtime.snapshots import SnapshotFiles

logger = logging.getLogger("corgi.node")

DeliverLocal = Callable[..., None]  # delivers an event to the node


class NodeWal:
    """The node's ``Wal`` port: a ``DiskLog`` whose callbacks run as driver events."""

    __slots__ = (
        "_disk",
        "_own",
        "append",
        "end_segment",
        "free",
        "read_cached",
        "segment_bytes",
        "segments",
        "sync_totals",
        "unsynced_age",
    )

    def __init__(self, disk: DiskLog, own: DeliverLocal) -> None:
        self._disk = disk
        self._own = own
        self.append = disk.append
        self.end_segment = disk.end_segment
        self.free = disk.free
        self.read_cached = disk.read_cached
        self.segments = disk.segments
        self.segment_bytes = disk.segment_bytes
        self.unsynced_age = disk.unsynced_age
        self.sync_totals = disk.sync_totals

    @property
    def segment(self) -> int:
        return self._disk.segment

    @property
    def synced_position(self) -> Position:
        return self._disk.synced_position

    @property
    def unused_bytes(self) -> int:
        return self._disk.unused_bytes

    def read(self, position: Position, length: int, done: Callable[[bytes | CorgiError], None]) -> None:
        own = self._own
        self._disk.read(position, length, lambda result: own(done, result))

    def read_many(
        self, places: Sequence[tuple[Position, int]], done: Callable[[list[bytes | CorgiError]], None]
    ) -> None:
        own = self._own
        self._disk.read_many(places, lambda found: own(done, found))

    def read_disk(self, position: Position, length: int, done: Callable[[bytes | CorgiError], None]) -> None:
        own = self._own
        self._disk.read_disk(position, length, lambda result: own(done, result))

    def repair(self, position: Position, payload: bytes, done: Stored) -> None:
        own = self._own
        self._disk.repair(position, payload, lambda error: own(done, error))


class NodeSnapshots:
    """The node's ``Snapshots`` port: ``SnapshotFiles`` whose callbacks run as driver events."""

    __slots__ = ("_files", "_own", "discard")

    def __init__(self, files: SnapshotFiles, own: DeliverLocal) -> None:
        self._files = files
        self._own = own
        self.discard = files.discard

    def write(self, name: SnapshotName, chunks: Sequence[Buffer], done: Stored) -> None:
        own = self._own
        self._files.write(name, chunks, lambda error: own(done, error))

    def commit(self, name: SnapshotName, done: Stored) -> None:
        own = self._own
        self._files.commit(name, lambda error: own(done, error))

    def anchor(self, name: SnapshotName, first_segment: int, done: Stored) -> None:
        own = self._own
        self._files.anchor(name, first_segment, lambda error: own(done, error))

    def read(self, name: SnapshotName, offset: int, length: int, done: Callable[[bytes | CorgiError], None]) -> None:
        own = self._own
        self._files.read(name, offset, length, lambda result: own(done, result))


def restore(node: Node, files: SnapshotFiles) -> int:
    """Restore a new node from its snapshots. Return the first log segment to scan."""

    def damaged(name: SnapshotName, error: CorgiError) -> None:
        logger.error("ignoring the snapshot %s: %s", stem(name), error)

    return node.storage.snapshots.restore(files.names(), files.content, damaged)
