"""Three in-memory nodes and scripted members of a consumer group."""

from typing import Any

from corgi.base.errors import BY_NUMBER
from corgi.base.ids import NodeId
from corgi.core.state.consumers.coordinators import kept_in
from corgi.wire import group_messages as g
from fake_connection import Connection
from memory_cluster import Cluster

GROUP = "billing"
PARTITIONS = 6
SESSION_MS = 2_000


class ConsumerFixture:
    """A cluster with the topic "t". ``home`` is the Paxos group that stores the consumer group."""

    def __init__(self, *, nodes: int = 3) -> None:
        self.cluster = Cluster(nodes, groups=4)
        self.cluster.run(0.5)
        self.home = kept_in(GROUP, 4)
        self.topic = self.cluster.create_topic("t", PARTITIONS, run_s=0.5)
        self.cluster.elect_leaders()

    def any(self) -> NodeId:
        return min(self.cluster.nodes)

    def call(self, node: NodeId, message: Any, connection: Connection | None = None) -> Any:
        """Return the reply to a request, or None if there is none within a session timeout."""
        return self.cluster.call(message, client=connection, member=node, wait_s=SESSION_MS / 1000)

    def owners(self) -> dict[int, tuple[str, int]]:
        """Return the (member, owner epoch) of each partition, asserting that all nodes agree."""
        found: list[dict[int, tuple[str, int]]] = []
        for node in self.cluster.nodes.values():
            cursors = {
                key.partition: (cursor.member, cursor.owner_epoch)
                for group in node.groups
                for key, cursor in group.machine.cursors.of_group(GROUP)
            }
            found.append(dict(sorted(cursors.items())))
        assert all(one == found[0] for one in found)
        return found[0]


class Member:
    """A member that sends heartbeats to the current coordinator. It releases revoked units at once unless ``busy``."""

    def __init__(self, world: ConsumerFixture, name: str, *, busy: bool = False, out_of_order: bool = False) -> None:
        self.world = world
        self.out_of_order = out_of_order
        self.name = name
        self.busy = busy
        self.connections: dict[NodeId, Connection] = {}
        self.epoch = 0
        self.held: dict[int, g.Assigned] = {}
        self.taken: list[int] = []
        self.error = ""

    def beat(self) -> None:
        owned = tuple((self.world.topic, p, 0, one.owner_epoch) for p, one in self.held.items())
        message = g.GroupHeartbeat(
            GROUP, self.name, self.epoch, ("t",), session_ms=SESSION_MS, rebalance_ms=60_000, owned=owned,
            out_of_order=self.out_of_order,
        )  # fmt: skip
        for node in sorted(self.world.cluster.nodes):
            reply = self.world.call(node, message, self.connections.setdefault(node, Connection()))
            if reply is None or not isinstance(reply, g.GroupHeartbeatReply):
                continue
            self.error = BY_NUMBER[reply.error].code if reply.error else ""
            if self.error == "not-leader":
                continue
            if not self.error:
                self.epoch = reply.epoch
                if reply.assignment is not None:
                    given = {one.partition: one for one in reply.assignment}
                    self.taken += [p for p in given if p not in self.held]
                    self.held = {**self.held, **given} if self.busy else given
            return

    def commit(self, partition: int) -> str:
        entry = g.CommitEntry(self.world.topic, partition, 0, self.held[partition].owner_epoch, -1, 0)  # type: ignore[arg-type]
        reply = self.world.call(self.world.any(), g.Commit(GROUP, self.name, 2_000, (entry,)))
        return BY_NUMBER[reply.entries[0]].code if reply.entries[0] else ""


def rounds(count: int, *members: Member) -> None:
    for _ in range(count):
        for member in members:
            member.beat()


def even(*members: Member) -> bool:
    held = [p for member in members for p in member.held]
    return sorted(held) == list(range(PARTITIONS)) and len({len(member.held) for member in members}) == 1
