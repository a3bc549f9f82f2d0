"""Three nodes in memory with one queue topic, and a client that records what it receives."""

from typing import Any

from corgi.base.ids import GroupId, NodeId, Offset, TopicId
from corgi.base.records import encode_batch, read_batch
from corgi.core.state.queues.settled import Settled
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.wire.messages import Produce
from corgi.wire.queue_messages import PurgeQueues, SettleMessages, StillWorking, Taken, Work
from fake_connection import Connection
from memory_cluster import Cluster

TOPIC = TopicId(16)
GROUP = GroupId(0)


class Client(Connection):
    """A connection that also decodes the messages that are delivered to it."""

    def __init__(self) -> None:
        super().__init__()
        self.taken: list[int] = []
        self.records: list[Any] = []
        self.told = self.replies  # the name that reproduction scripts of earlier releases use

    def push(self, message: Any, payload: Any) -> None:
        super().push(message, payload)
        if isinstance(message, Taken):
            data = b"".join(map(bytes, payload))
            for length in message.lengths:
                records = read_batch(data[:length])
                self.records += records
                self.taken += [record.offset for record in records]
                data = data[length:]


class QueueCluster(Cluster):
    """The topic "inbox", whose consumer group "app" has settled nothing."""

    def __init__(self, **config: str) -> None:
        super().__init__(nodes=3, groups=1, rise_after_s=0.5)
        self.run(2.0)
        self.client = Client()
        self.create_topic("inbox", 1, {"queues": "true", **config})

    def request(self, message: Any, payload: bytes = b"", client: Connection | None = None, **options: Any) -> Any:
        """Send a request on the worker's connection, unless ``client`` is another."""
        return super().request(message, payload, client or self.client, **options)

    def publish(self, *keys: bytes) -> None:
        batch = encode_batch([(key, b"v", (), self.clock.wall_ms()) for key in keys])
        self.ask(Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch)

    def work(self, room: int, number: int = 1, held: tuple[int, ...] = ()) -> None:
        """Attach the worker, with credit for this many messages."""
        self.ask(Work(number, TOPIC, 0, "app", "worker", room, held=held, session_ms=3_600_000, unordered=True))

    def read(self, key: bytes, group: str = "app") -> Client:
        """Attach a reader of one queue on a separate connection."""
        client = Client()
        work = Work(1, TOPIC, 0, group, f"reader of {key}", 1_000, key, session_ms=3_600_000, unordered=True)
        self.ask(work, client=client)
        return client

    def attach(self, name: str, number: int = 1, held: tuple[int, ...] = (), **fields: Any) -> Client:
        """Attach a worker on a new connection, as the only one of its session."""
        client = Client()
        self.ask(Work(number, TOPIC, 0, "app", name, 10, None, held, 60_000, unordered=True, **fields), client=client)
        self.ask(StillWorking((), (number,)), client=client)
        return client

    def send(self, node: NodeId, client: Client, message: Any) -> None:
        """Send a request to any node. The client keeps its earlier replies."""
        self.nodes[node].client_request(client, 1, message, memoryview(b""))
        self.run(0.05, 0.025)

    @staticmethod
    def retry(offset: int, delay_ms: int, **fields: Any) -> SettleMessages:
        return SettleMessages(TOPIC, 0, "app", (), ((Offset(offset), delay_ms),), **fields)

    def done(self, *offsets: int) -> None:
        self.ask(SettleMessages(TOPIC, 0, "app", tuple(map(Offset, offsets))))

    def purge(self, *, timers: bool = False) -> Any:
        """Send the first two requests of a purge, and return the second reply."""
        before = self.ask(PurgeQueues(TOPIC, 0, "app", timers)).before
        return self.ask(PurgeQueues(TOPIC, 0, "app", timers, before))

    def settled(self) -> Settled:
        return self.nodes[self.leader()].groups[GROUP].machine.settled.find(SettledKey("app", TOPIC, 0)) or Settled()

    def left(self) -> list[int]:
        """Return the unsettled offsets, on which all nodes must agree."""
        self.run(0.3)
        found = set()
        for node in self.nodes.values():
            machine = node.groups[GROUP].machine
            settled = machine.settled.find(SettledKey("app", TOPIC, 0)) or Settled()
            found.add(tuple(settled.open_in(0, machine.partitions[TOPIC, 0].end)))
        (left,) = found
        return list(left)

    def dead(self) -> list[Any]:
        """Return the group's dead letters."""
        return self.stored_records("inbox.dead.app")

    def counted(self, name: str) -> float:
        return sum(node.counters.get(name, 0) for node in self.nodes.values())

    def expired(self) -> float:
        return self.counted("queue_messages_expired")

    def logged(self, event: str) -> list[str]:
        return [detail for node in self.nodes.values() for _, name, _, detail in node.events if name == event]

    @property
    def services(self) -> Any:
        return self.nodes[self.leader()].services
