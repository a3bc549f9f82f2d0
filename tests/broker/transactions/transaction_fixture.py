"""Three in-memory nodes and a client that runs transactions on them."""

from collections.abc import Sequence
from typing import Any

from corgi.base.cluster.command import Buffer
from corgi.base.errors import BY_NUMBER
from corgi.base.ids import NodeId
from corgi.base.records import restamped
from corgi.wire import messages as m
from corgi.wire import transaction_messages as t
from fake_connection import Connection
from memory_cluster import Cluster
from one_node import a_batch, values_of

ALL = 2**20


class Caller(Connection):
    """A client of one node. It also records the payload of each response."""

    def __init__(self, cluster: Cluster, node: int) -> None:
        super().__init__()
        self.cluster = cluster
        self.node = NodeId(node)
        self.payloads: dict[int, bytes] = {}

    def reply(self, correlation: int, response: Any, payload: Sequence[Buffer] = ()) -> None:
        super().reply(correlation, response)
        self.payloads[correlation] = b"".join(payload)

    def ask(self, message: Any, payload: bytes = b"") -> int:
        correlation = self.next_correlation()
        node = self.cluster.nodes[self.node]
        node.client_request(self, correlation, message, memoryview(payload))
        node.flush()
        return correlation

    def call(self, message: Any, payload: bytes = b"", seconds: float = 5.0) -> Any:
        reply = self.cluster.call(message, payload, self, member=self.node, wait_s=seconds, step=0.05)
        assert reply is not None, f"no answer to {message}"
        return reply


class TransactionFixture:
    """Three nodes with four groups, and a topic with a partition in each."""

    def __init__(self) -> None:
        self.cluster = Cluster(3, 4)
        self.cluster.run(0.5)
        self.topic = self.cluster.create_topic("t", 4, run_s=0.55)

    def read(self, node: int, partition: int) -> list[bytes | None]:
        caller = Caller(self.cluster, node)
        correlation = caller.ask(m.Fetch(0, 0, ALL, ((self.topic, partition, 0, ALL),)))  # type: ignore[arg-type]
        self.cluster.run(0.01)
        return values_of(caller.payloads[correlation], caller.answers[correlation].partitions[0][3])

    def everywhere(self) -> list[list[list[bytes | None]]]:
        """Return the values that read-committed readers see in partitions 0 and 1, at each live node."""
        return [[self.read(node, 0), self.read(node, 1)] for node in sorted(self.cluster.nodes)]

    def kill_and_start(self, member: NodeId) -> None:
        self.cluster.kill(member)
        self.cluster.run(2.0)
        self.cluster.start(member)
        self.cluster.run(3.0)


def code(reply: Any) -> str:
    return BY_NUMBER[reply.error].code if reply.error else "ok"


def opened(world: TransactionFixture, node: int, name: str = "p", life_ms: int = 60_000) -> tuple[Caller, Any]:
    """Open a transaction with a batch in partitions 0 and 1. Return the client and the producer's identity."""
    caller = Caller(world.cluster, node)
    who = caller.call(t.InitTransactions(name))
    places = ((world.topic, 0), (world.topic, 1))
    message = t.OpenTransaction(name, who.producer_id, who.producer_epoch, who.number + 1, places, life_ms=life_ms)
    assert code(caller.call(message)) == "ok"
    for partition in (0, 1):
        batch = bytes(restamped(a_batch(b"x"), who.producer_id, who.producer_epoch, 0, transactional=True))
        reply = caller.call(m.Produce(2, 5000, ((world.topic, partition, len(batch)),)), batch)
        assert reply.results[0][0] == 0
    return caller, who


def end_of(who: Any, *, commit: bool, name: str = "p") -> t.EndTransaction:
    return t.EndTransaction(name, who.producer_id, who.producer_epoch, who.number + 1, commit)
