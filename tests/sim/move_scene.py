"""A simulated cluster whose Paxos groups move as a test directs."""

from dataclasses import replace

from full_disk_scene import FullScene
from storage_scene import BUSY, KIB

from corgi.base import errors
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import META
from corgi.core.state.metadata.nodes import GroupPlacement, NodeRecord, encode_changes, node_change, placement_change
from corgi.lab.sim.cluster import Cluster, ClusterOptions, address_of
from corgi.lab.sim.world import World
from corgi.wire.messages import CreateTopic

MEMORY = BUSY + 1


class Moves(FullScene):
    """A cluster whose groups start on nodes 1 to 3 and move only when the test moves them."""

    def __init__(self, nodes: int = 4, **options) -> None:
        self.world = World(1)
        shape = ClusterOptions(groups=BUSY + 1, segment_bytes=64 * KIB, tail_bytes_max=16 * KIB, snapshot_segments=1)
        self.cluster = Cluster(self.world, replace(shape, **options))
        self.cluster.start_all()
        self.number = 0
        self.run(0.1)
        self.until(lambda: self.cluster.coverage["incarnations_acquired"] == len(self.cluster.members))
        assert self.create(1, "busy", anchor=BUSY)[0] == errors.OK
        records = {n: NodeRecord(*address_of(n), address_of(n), bytes([n]) * 16) for n in range(1, nodes + 1)}
        if records:
            self.record(*(node_change(*one) for one in records.items()))
        for n in range(4, nodes + 1):
            self.cluster.join(n, records[n].incarnation)
        self.run(1.0)

    def node(self, number: int):
        return self.cluster.process_of(number).node

    def record(self, *changes) -> None:
        body = encode_data([(META, 0, encode_changes(list(changes), 1))])
        self.submit(self.cluster.up()[0], 0, CommandKind.DATA, body)

    def create(self, node: int, name: str, anchor: int = -1, **config: str):
        told = self.administer(node, CreateTopic(name, 1, config, anchor=anchor))
        self.until(lambda: bool(told))
        return told[0]

    def holders(self, group: int) -> set[int]:
        return {n for n in self.cluster.up() if not self.node(n).groups[group].is_absent}

    def move(self, group: int, *nodes: int) -> None:
        self.record(placement_change(group, GroupPlacement(nodes)))
        self.until(
            lambda: self.holders(group) == set(nodes) and all(self.node(n).groups[group].is_serving for n in nodes)
        )

    def restart(self, *nodes: int) -> None:
        for node in nodes:
            self.cluster.kill(node, power=True)
        for node in nodes:
            self.cluster.start(node)

    def part(self, node: int, *others: int) -> None:
        for other in others:
            self.cluster.network.block(node, other, reset=True)
            self.cluster.network.block(other, node)
