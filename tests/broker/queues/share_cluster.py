"""Three nodes in memory with one topic, and share group members that talk to its leader."""

from collections.abc import Sequence

from corgi.base.errors import BY_NUMBER
from corgi.base.ids import GroupId, NodeId, TopicId
from corgi.base.records import decode_batch, encode_batch
from corgi.broker.queues.shares.sessions import RENEW, Acknowledgements, RequestedPartition, SharePart, ShareRequest
from corgi.core.state.queues.settled import Settled
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.wire.messages import CreateTopic, Produce
from coroutines import start
from fake_connection import Connection
from memory_cluster import Cluster

TOPIC = TopicId(16)
GROUP = GroupId(0)


class Member:
    """A share group member that talks to the leader. ``has`` maps its in-flight offsets to their delivery counts."""

    def __init__(self, world: ShareCluster, name: str, group: str = "app") -> None:
        self.group = group
        self.partition = 0
        self.records_max, self.bytes_max = 10, 1 << 20
        self.world = world
        self.name = name
        self.client = Connection()
        self.epoch = 0
        self.has: dict[int, int] = {}
        self.answered: list[Sequence[SharePart]] = []

    def ask(
        self,
        kinds: dict[int, int] | None = None,
        *,
        fetch: bool = True,
        epoch: int = -2,
        wait_s: float = 0.0,
        at: int = 0,
    ) -> str:
        """Acknowledge messages and fetch more. Return the error code, if any, or "nothing yet" if unanswered."""
        request = self.request(kinds, fetch=fetch, epoch=epoch, wait_s=wait_s)
        self.answered.clear()
        node = self.world.nodes[NodeId(at) or self.world.leader()]
        node.services.shares.exchange(self.client, request, self.answered.append)  # type: ignore[arg-type]
        self.epoch += 1
        self.world.run(0.05)
        return self.taken() if self.answered else "nothing yet"

    def request(
        self, kinds: dict[int, int] | None = None, *, fetch: bool = True, epoch: int = -2, wait_s: float = 0.3
    ) -> ShareRequest:
        answers = [Acknowledgements(offset, offset, [kind]) for offset, kind in (kinds or {}).items()]
        for offset, kind in (kinds or {}).items():
            if kind != RENEW:
                self.has.pop(offset, None)
        parts = [RequestedPartition(TOPIC, self.partition, answers)]
        return ShareRequest(
            self.group, self.name, self.epoch if epoch == -2 else epoch, parts, (),
            fetch, self.records_max, self.bytes_max, wait_s,
        )  # fmt: skip

    def taken(self) -> str:
        [parts] = self.answered
        for part in parts:
            offsets = [
                (one.first + i, one.deliveries) for one in part.acquired for i in range(one.last - one.first + 1)
            ]
            assert [offset for offset, _ in offsets] == sorted(offset for offset, _ in offsets)
            sent = b"".join(map(bytes, part.buffers))
            assert [offset for offset, _ in offsets] == offsets_in(sent)
            self.has.update(offsets)
            if part.ack_error or part.error:
                return BY_NUMBER[part.ack_error or part.error].code
        return ""


def offsets_in(batches: bytes) -> list[int]:
    found: list[int] = []
    while batches:
        length = 12 + int.from_bytes(batches[8:12])
        found += [record.offset for record in decode_batch(batches[:length])]
        batches = batches[length:]
    return found


class ShareCluster(Cluster):
    """The topic "inbox" in Paxos group 0, for the share group "app"."""

    def __init__(self, groups: int = 1, **config: str) -> None:
        super().__init__(nodes=3, groups=groups, rise_after_s=0.5)
        self.run(2.0)
        self.create_topic("inbox", 1, config, anchor=0)

    def create_dead_letter_topic(self) -> None:
        self.ask(CreateTopic("inbox.dead.app", 1, {}, "inbox", -1, 5000))

    def configure(self, settings: dict[str, str | None], group: str = "app") -> str:
        """Change a group's settings; return the error code, if any."""
        errors: list[int] = []
        node = self.nodes[self.leader()]
        start(node, node.services.group_configs.configure(group, settings), errors.append)
        self.run(0.1)
        return BY_NUMBER[errors[0]].code if errors[0] else ""

    def publish(self, *keys: bytes | None) -> None:
        batch = encode_batch([(key, b"v", (), self.clock.wall_ms()) for key in keys])
        self.publish_batch(batch)

    def publish_batch(self, batch: bytes) -> None:
        self.ask(Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch)

    def read_keys(self) -> None:
        """Make the leader read the keys, which it does when the first member joins."""
        first = Member(self, "first")
        first.ask(fetch=False)
        first.ask(fetch=False, epoch=-1)

    def left(self, group: str = "app") -> list[int]:
        """Return the group's unsettled offsets, on which all nodes must agree."""
        self.run(0.3)
        told = set()
        for node in self.nodes.values():
            machine = node.groups[GROUP].machine
            settled = machine.settled.find(SettledKey(group, TOPIC, 0)) or Settled()
            told.add(tuple(settled.open_in(0, machine.partitions[TOPIC, 0].end)))
        (left,) = told
        return list(left)
