"""A simulated cluster whose disks fill up."""

from storage_scene import BUSY, TOPIC, WALL_MS, Scene

from corgi.base import errors
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import NodeId
from corgi.base.records import encode_batch
from corgi.broker.service.fence import Unfenced
from corgi.core.state.outcomes import Outcome
from corgi.wire.messages import AlterTopic

SEGMENTS = 6


class FullScene(Scene):
    """A scene whose disks can be limited to a few segments."""

    def limit(self, *nodes: NodeId, segments: int = SEGMENTS) -> None:
        for node in nodes:
            self.cluster.computers[node].disk.segments_max = segments

    def full(self, node: NodeId) -> bool:
        process = self.cluster.process_of(node)
        return process is not None and process.node.disk_space.full

    def try_write(self, node: int) -> int:
        """Write one batch of 2 KiB and return the error code."""
        self.number += 1
        batch = encode_batch([(None, self.number.to_bytes(4, "big") * 512, (), WALL_MS + int(self.world.now * 1000))])
        outcomes: list[Outcome] = []
        process = self.cluster.process_of(NodeId(node))
        body = encode_data([(TOPIC, 0, batch)])
        self.call(
            node,
            lambda: process.node.submit(
                BUSY, CommandKind.DATA, body, outcomes.append, timeout_s=2.0, fence=Unfenced.REQUEST
            ),
        )
        self.until(lambda: bool(outcomes))
        if outcomes[0].error:
            self.number -= 1
        return outcomes[0].error

    def write_until_full(self, node: int = 1) -> int:
        """Write batches until one is refused, and return its error code."""
        for _ in range(2000):
            error = self.try_write(node)
            if error:
                return error
        raise AssertionError("the disks took everything")

    def write_on(self, node: int, batches: int) -> None:
        """Write batches and retry each until it is accepted, since small disks are sometimes full."""
        for _ in range(batches):
            self.until(lambda: self.try_write(node) == errors.OK)

    def alter(self, node: int, config: dict[str, str | None]) -> list[tuple]:
        """Request a change of the topic's settings. Return a list that will receive the response."""
        return self.administer(node, AlterTopic("busy", 0, config))
