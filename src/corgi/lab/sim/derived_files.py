"""The ``DerivedFiles`` port of a simulated process. A crash loses, truncates or corrupts any of the files."""

from collections.abc import Callable
from random import Random
from typing import override

from corgi.base.errors import CorgiError
from corgi.base.ports import Stored
from corgi.broker.key_index.memory_files import MemoryFiles
from corgi.lab.sim.disk import SimDisk
from corgi.lab.sim.host import StorageHost

CALL_S = 0.000_2


class SimDerivedFiles(MemoryFiles):
    """Keeps the files on the simulated disk. Once ``starting`` is unset, reads time out while the disk is stuck."""

    def __init__(self, process: StorageHost, disk: SimDisk, chance: Random) -> None:
        super().__init__(self._soon)
        self._process = process
        self._disk = disk
        self._chance = chance
        self.files = self._disk.derived
        self.starting = True

    @override
    def read(self, name: str, offset: int, length: int) -> bytes:
        if not self.starting and self._disk.stuck_until > self._process.world.now:
            raise TimeoutError
        return super().read(name, offset, length)

    @override
    def append(self, name: str, data: bytes, done: Stored) -> None:
        if self._disk.full:
            self._soon(lambda: done(CorgiError("disk-full", "no space is left")))
        else:
            super().append(name, data, done)

    def crash(self) -> None:
        """Damage each file with a probability of 3 in 8."""
        for name, content in list(self.files.items()):
            at = self._chance.randrange(len(content))
            match self._chance.randrange(8):
                case 0:
                    del self.files[name]
                case 1:
                    del content[at + 1 :]
                case 2:
                    content[at] ^= 0xFF

    def _soon(self, call: Callable[[], None]) -> None:
        def finish() -> None:
            if self._process.alive:
                self._process.call(call)

        self._process.world.after(CALL_S, finish)
