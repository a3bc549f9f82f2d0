"""The ``DerivedFiles`` port in memory, for nodes without a data folder and for the simulator."""

from collections.abc import Callable

from corgi.base.ports import Stored


class MemoryFiles:
    """``later`` schedules a callback."""

    def __init__(self, later: Callable[[Callable[[], None]], None]) -> None:
        self.files: dict[str, bytearray] = {}
        self._later = later

    def sizes(self) -> dict[str, int]:
        return {name: len(content) for name, content in self.files.items()}

    def read(self, name: str, offset: int, length: int) -> bytes:
        return self._slice(name, offset, length)

    def fetch(self, name: str, offset: int, length: int, done: Callable[[bytes], None]) -> None:
        self._later(lambda: done(self._slice(name, offset, length)))

    def append(self, name: str, data: bytes, done: Stored) -> None:
        self.files.setdefault(name, bytearray()).extend(data)
        self._later(lambda: done(None))

    def delete(self, name: str) -> None:
        self.files.pop(name, None)

    def warm_up(self) -> None: ...

    def _slice(self, name: str, offset: int, length: int) -> bytes:
        return bytes(self.files.get(name, b"")[offset : offset + length])
