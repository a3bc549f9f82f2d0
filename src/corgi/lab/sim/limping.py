"""Faults that leave a node running and last until they are ended."""

from collections.abc import Callable
from functools import partial
from random import Random

from corgi.base.cluster.impairments import Cause
from corgi.base.ids import NodeId
from corgi.broker.peers.progress import MachineReading
from corgi.lab.sim.cluster import Cluster
from corgi.lab.sim.network import Defect

PACKET_BYTES = 1400
SLOW_LINK_BYTES_S = 20_000
LATE_LINK_S = 2.0
SLOW_SYNC_S = 0.15

# The faults, and the causes that the nodes may report for each.
CAUSES: dict[str, tuple[Cause, ...]] = {
    "stalled-data": (Cause.LINK_STALLED,),
    "stalled-output": (Cause.LINK_STALLED,),
    "narrow-data": (Cause.LINK_STALLED,),
    "late-data": (Cause.LINK_STALLED,),
    "mute": (Cause.LINK_SILENT, Cause.LINK_DOWN),
    "deaf": (Cause.LINK_SILENT, Cause.LINK_DOWN),
    "hung-disk": (Cause.DISK_HUNG,),
    "crawling-disk": (Cause.DISK_SLOW,),
    "starved-cpu": (Cause.CPU_STARVED,),
    "no-files": (Cause.OUT_OF_FILES,),
    "unresolved-name": (Cause.NAME_UNRESOLVED,),
}


class Limp:
    """One fault of one node, from ``begin`` to ``end``, which is due at ``until``. ``kind`` is a key of CAUSES."""

    def __init__(self, cluster: Cluster, node: NodeId, kind: str, chance: Random, *, until: float) -> None:
        self.node = node
        self.kind = kind
        self._cluster = cluster
        self._chance = chance
        self._undo: list[Callable[[], object]] = []
        self._until = until
        self._ended = False
        others = [other for other in cluster.members if other != node]
        self._others = others
        self._outgoing = [(node, other) for other in others]
        self._incoming = [(other, node) for other in others]

    def begin(self) -> None:
        self._cluster.world.note("faults", f"{self.kind} on node {self.node}")
        getattr(self, "_" + self.kind.replace("-", "_"))()

    def end(self) -> None:
        self._ended = True
        while self._undo:
            self._undo.pop()()

    def _stalled_data(self) -> None:
        self._impair(self._outgoing + self._incoming, Defect(packet_bytes_max=PACKET_BYTES))

    def _stalled_output(self) -> None:
        self._impair(self._outgoing, Defect(packet_bytes_max=PACKET_BYTES))

    def _narrow_data(self) -> None:
        self._impair(self._outgoing + self._incoming, Defect(bytes_per_s=SLOW_LINK_BYTES_S))

    def _late_data(self) -> None:
        self._impair(self._outgoing + self._incoming, Defect(delay_s=LATE_LINK_S))

    def _impair(self, ways: list[tuple[NodeId, NodeId]], defect: Defect) -> None:
        network = self._cluster.network
        network.defects.update(dict.fromkeys(ways, defect))
        for way in ways:
            self._undo.append(partial(network.repair, *way))

    def _mute(self) -> None:
        self._block(self._outgoing)

    def _deaf(self) -> None:
        self._block(self._incoming)

    def _block(self, ways: list[tuple[NodeId, NodeId]], *, reset: bool = False) -> None:
        network = self._cluster.network
        for source, target in ways:
            network.block(source, target, reset=reset)
            self._undo.append(partial(network.unblock, source, target))

    def _hung_disk(self) -> None:
        self._cluster.computers[self.node].disk.stuck_until = self._until

    def _crawling_disk(self) -> None:
        disk = self._cluster.computers[self.node].disk
        disk.slow = SLOW_SYNC_S
        self._undo.append(lambda: setattr(disk, "slow", 0.0))

    def _starved_cpu(self) -> None:
        """Let the node run for a tenth of the time, in slices that are shorter or longer than the suspicion time."""
        self._stall(self._chance.choice((0.09, 0.45, 0.9)))
        self._undo.append(lambda: self._cluster.resume(self.node))

    def _stall(self, stall_s: float) -> None:
        if not self._ended:
            self._cluster.pause(self.node)
            self._cluster.world.after(stall_s, self._run, stall_s)

    def _run(self, stall_s: float) -> None:
        if not self._ended:
            self._cluster.resume(self.node)
            self._cluster.world.after(stall_s / 9, self._stall, stall_s)

    def _no_files(self) -> None:
        """The runtime notices the shortage. In half of the cases, the log has just needed its next segment."""
        self._report(self.node, MachineReading(out_of_files=True))
        if self._chance.random() < 0.5:
            self._hung_disk()

    def _unresolved_name(self) -> None:
        """The node's connections break, and the peers that would dial it find no address."""
        dialling = [other for other in self._others if other < self.node] or self._others
        self._block([(other, self.node) for other in dialling], reset=True)
        for other in dialling:
            self._report(other, MachineReading(unresolved=frozenset({self.node})))

    def _report(self, node: NodeId, reading: MachineReading) -> None:
        if (process := self._cluster.process_of(node)) is not None:
            progress = process.node.election.progress
            progress.machine = reading
            self._undo.append(lambda: setattr(progress, "machine", MachineReading()))
