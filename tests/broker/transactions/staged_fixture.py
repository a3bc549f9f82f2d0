"""A transaction test cluster at the newest feature level."""

from typing import Any

from transaction_fixture import Caller, TransactionFixture, code

from corgi.base.ids import NodeId
from corgi.base.records import restamped
from corgi.wire import transaction_messages as t
from memory_cluster import Cluster
from one_node import a_batch

LIFE_MS = 2_000


class StagedFixture(TransactionFixture):
    """A ``TransactionFixture`` at the newest feature level."""

    def __init__(self, nodes: int = 3) -> None:
        self.cluster = Cluster(nodes, 4, rise_after_s=0.0)
        self.cluster.run(4.0)
        self.topic = self.cluster.create_topic("t", 4, run_s=0.55)
        self.begun = 0

    def begin(self, node: int) -> Sender:
        self.begun += 1
        return Sender(self, node, f"p{self.begun}")

    def decisions(self, node: int) -> Any:
        return self.cluster.nodes[NodeId(node)].services.transactions.decisions


class Sender:
    """A producer that sends each transaction in one request, which writes ``value`` to partitions 0 and 1."""

    def __init__(self, world: StagedFixture, node: int, name: str) -> None:
        self.world = world
        self.name = name
        self.caller = Caller(world.cluster, node)
        self.who = self.caller.call(t.InitTransactions(name))
        self.number = self.who.number
        self.sequence = 0

    def message(self, value: bytes, **fields: Any) -> tuple[t.Transact, bytes]:
        who = self.name, self.who.producer_id, self.who.producer_epoch, self.number + 1
        one = restamped(a_batch(value), *who[1:3], self.sequence, transactional=True)
        places = tuple((self.world.topic, partition, len(one)) for partition in (0, 1))
        return t.Transact(*who, places, life_ms=LIFE_MS, **fields), bytes(one) * 2

    def send(self, value: bytes) -> str:
        reply = self.caller.call(*self.message(value))
        if not reply.error:
            self.number += 1
            self.sequence += 1
        return code(reply)
