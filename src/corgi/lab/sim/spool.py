"""The SpoolFiles port of a simulated process. A write that a crash interrupts is lost, torn or kept."""

from collections.abc import Callable

from corgi.base.errors import CorgiError
from corgi.base.ports import SpoolName, Stored
from corgi.lab.sim.disk import SimDisk
from corgi.lab.sim.host import StorageHost


class SimSpool:
    """Every call takes as long as a disk sync."""

    def __init__(self, process: StorageHost, disk: SimDisk) -> None:
        self._process = process
        self._disk = disk
        self._unsynced: dict[SpoolName, tuple[int, bytes]] = {}

    def sizes(self) -> dict[SpoolName, int]:
        return {name: len(content) for name, content in self._disk.spool.items()}

    def crash(self) -> None:
        chance = self._disk.chance
        for name, (offset, data) in self._unsynced.items():
            cut = chance.randrange(len(data))
            self._put(name, offset, chance.choice((b"", data, data[:cut], bytes(cut) + data[cut:])))
        self._unsynced.clear()

    def write(self, name: SpoolName, offset: int, data: bytes, done: Stored) -> None:
        if self._disk.full:
            self._later(lambda: CorgiError("disk-full", "no space is left"), done)
            return
        self._unsynced[name] = offset, data
        self._later(lambda: self._put(name, *self._unsynced.pop(name)), done)

    def read(self, name: SpoolName, done: Callable[[bytes | CorgiError], None]) -> None:
        self._later(lambda: self._disk.spool.get(name, CorgiError("disk-failed", f"there is no {name}")), done)

    def delete(self, name: SpoolName, done: Stored, *, keep: bool) -> None:
        self._later(lambda: self._disk.spool.pop(name, None), lambda _: done(None))

    def _put(self, name: SpoolName, offset: int, data: bytes) -> None:
        self._disk.spool[name] = self._disk.spool.get(name, b"")[:offset] + data

    def _later(self, work: Callable[[], object], done: Callable[..., None]) -> None:
        def finish() -> None:
            if self._process.alive:
                self._process.call(done, work())

        world = self._process.world
        world.at(self._disk.sync_time(world.now), finish)
