"""The view that simulated storage has of the process that uses it."""

from collections.abc import Callable, Sequence
from typing import Protocol

from corgi.base.ports import LogRecord
from corgi.broker.node.node import Node
from corgi.lab.sim.world import World


class StorageHost(Protocol):
    """See ``process.Process``."""

    world: World
    node: Node
    alive: bool
    paused: bool

    def call(self, function: Callable[..., None], *arguments: object) -> None: ...

    def synced(self, records: Sequence[LogRecord]) -> None: ...

    def written(self, records: Sequence[LogRecord]) -> None: ...

    def disk_full(self, full: bool) -> None: ...

    def sync_failed(self) -> None: ...

    def count(self, name: str) -> None: ...
