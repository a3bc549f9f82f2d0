"""The view that the consensus checks have of processes and their cluster."""

from typing import Protocol

from corgi.base.ids import GroupId, NodeId
from corgi.broker.node.node import Node
from corgi.lab.sim.checks.chunks import Chunks
from corgi.lab.sim.checks.disk_memory import DiskMemory
from corgi.lab.sim.checks.log_starts import LogStarts


class ObservedProcess(Protocol):
    """See ``process.Process``."""

    id: NodeId
    node: Node
    memory: DiskMemory
    doubted: int
    forgotten: int
    seen: list[int]
    turns: int
    remote_until: list[int]

    @property
    def cluster(self) -> ObservedCluster: ...

    def peer_losses(self, peer: NodeId, group: GroupId) -> tuple[NodeId, int]: ...


class ObservedCluster(Protocol):
    """See ``cluster.Cluster``."""

    members: tuple[NodeId, ...]
    log_starts: LogStarts
    chunks: Chunks

    def process_of(self, node: NodeId) -> ObservedProcess | None: ...

    def count(self, name: str, by: int = 1) -> None: ...
