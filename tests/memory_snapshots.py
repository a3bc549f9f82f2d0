"""Nodes for ``memory_cluster`` that keep snapshots in memory."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ports import SnapshotName, Stored
from corgi.broker.node.node import Node
from corgi.broker.options import NodeOptions


class MemorySnapshots:
    node: Node

    def __init__(self) -> None:
        self._contents: dict[SnapshotName, bytes] = {}

    def write(self, name: SnapshotName, chunks: Sequence[Buffer], done: Stored) -> None:
        self._contents[name] = self._contents.get(name, b"") + b"".join(chunks)
        self.node.later(lambda: done(None))

    def commit(self, name: SnapshotName, done: Stored) -> None:
        self.node.later(lambda: done(None))

    def discard(self, name: SnapshotName) -> None:
        self._contents.pop(name, None)

    def anchor(self, name: SnapshotName, first_segment: int, done: Stored) -> None:
        self._contents[name._replace(first_segment=first_segment)] = self._contents[name]
        self.node.later(lambda: done(None))

    def read(self, name: SnapshotName, offset: int, length: int, done: Callable[[bytes | CorgiError], None]) -> None:
        self.node.later(lambda: done(self._contents[name][offset : offset + length]))


def node_with_snapshots(options: NodeOptions, *ports: Any) -> Node:
    store = MemorySnapshots()
    clock, chance, wal, network = ports
    store.node = Node(replace(options, far_slots=5), clock, chance, wal, network, store)
    return store.node
