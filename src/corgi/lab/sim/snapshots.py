"""The Snapshots port of a simulated process. Snapshot files are atomic.

A committed snapshot survives kills and power losses. An unfinished one is lost with its process.
"""

from collections.abc import Callable, Sequence

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ports import SnapshotName, Stored
from corgi.lab.sim.disk import SimDisk
from corgi.lab.sim.host import StorageHost
from corgi.lab.sim.world import World


class SimSnapshots:
    """Every call takes as long as a disk sync, and chunks are written in order."""

    def __init__(self, world: World, disk: SimDisk, process: StorageHost) -> None:
        self.world = world
        self.disk = disk
        self.process = process
        self._unfinished: dict[SnapshotName, bytearray] = {}

    def names(self) -> list[SnapshotName]:
        return sorted(self.disk.snapshots, key=lambda name: (name.group, -name.slot, -name.first_segment))

    def content(self, name: SnapshotName) -> memoryview:
        return memoryview(self.disk.snapshots[name])

    # ---- the port

    def write(self, name: SnapshotName, chunks: Sequence[Buffer], done: Stored) -> None:
        content = self._unfinished.setdefault(name, bytearray())
        for chunk in chunks:
            content += chunk
        self._later(lambda: done(None))

    def commit(self, name: SnapshotName, done: Stored) -> None:
        content = bytes(self._unfinished.pop(name))

        def committed() -> None:
            for other in [other for other in self.disk.snapshots if other.group == name.group]:
                del self.disk.snapshots[other]
            self.disk.snapshots[name] = content
            self.process.call(done, None)

        self.world.at(self.disk.sync_time(self.world.now), self._if_alive, committed)

    def discard(self, name: SnapshotName) -> None:
        self._unfinished.pop(name, None)

    def anchor(self, name: SnapshotName, first_segment: int, done: Stored) -> None:
        def anchored() -> None:
            content = self.disk.snapshots.pop(name)
            self.disk.snapshots[name._replace(first_segment=first_segment)] = content
            self.process.call(done, None)

        self.world.at(self.disk.sync_time(self.world.now), self._if_alive, anchored)

    def read(self, name: SnapshotName, offset: int, length: int, done: Callable[[bytes | CorgiError], None]) -> None:
        content = self.disk.snapshots.get(name)
        if content is None:
            answer: bytes | CorgiError = CorgiError("disk-failed", f"there is no snapshot {name}")
        else:
            answer = content[offset : offset + length]
        self._later(lambda: done(answer))

    def _later(self, call: Callable[[], None]) -> None:
        self.world.at(self.disk.sync_time(self.world.now), self.process.call, call)

    def _if_alive(self, call: Callable[[], None]) -> None:
        if self.process.alive:
            call()
