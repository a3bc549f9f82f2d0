"""A cluster in which any number of consumer groups join, commit and leave, with every protocol."""

from collections.abc import Sequence
from typing import Any

from corgi.base.errors import BY_NUMBER
from corgi.base.ids import Offset, TopicId
from corgi.broker.consumers.classic.commits import Committer, Entry
from corgi.broker.consumers.classic.member import Join, Joined
from corgi.broker.consumers.protocol import encode_subscription
from corgi.broker.consumers.share_groups import ShareHeartbeat
from corgi.broker.node.node import Node
from corgi.broker.service.futures import Future
from corgi.broker.service.waits import error_number_of, result_or
from corgi.core.state.consumers.coordinators import kept_in
from corgi.wire import group_messages as g
from fake_connection import Connection
from memory_cluster import Cluster

PAXOS_GROUPS = 2
SESSION_MS = 3_600_000


def code(error: int) -> str:
    return BY_NUMBER[error].code if error else ""


class ManyGroups(Cluster):
    """``topic`` is "t", which has a partition in each Paxos group."""

    def __init__(self, nodes: int = 1) -> None:
        super().__init__(nodes, groups=PAXOS_GROUPS)
        self.client: Any = Connection()
        self.run(0.5)
        self.raise_level()
        self.topic = self.create_topic("t", PAXOS_GROUPS, run_s=0.5)
        self.elect_leaders()

    def coordinator(self, group: str) -> Node:
        return self.nodes[self.leader(kept_in(group, PAXOS_GROUPS))]

    def at_coordinator(self, message: Any) -> Any:
        return self.call(message, client=self.client, member=self.leader(kept_in(message.group, PAXOS_GROUPS)))

    def record(self, group: str) -> bytes | None:
        home = self.coordinator(group).groups[kept_in(group, PAXOS_GROUPS)]
        kept = home.machine.consumer_groups.by_name.get(group)
        return None if kept is None else kept.body

    def result(self, future: Future[Any]) -> Any:
        for _ in range(200):
            self.run(0.05, 0.05)
            if future.done:
                break
        return future.result()

    def join(self, group: str, member: str = "m", topics: Sequence[str] = ("t",)) -> str:
        message = g.GroupHeartbeat(group, member, 0, tuple(topics), session_ms=SESSION_MS)
        return code(self.at_coordinator(message).error)

    def leave(self, group: str, member: str = "m") -> None:
        assert not self.at_coordinator(g.GroupHeartbeat(group, member, 0, (), leave=True)).error
        self.run(0.1)

    def start_classic_join(self, group: str, *subscriptions: bytes) -> Future[Joined]:
        protocols = [(f"p{n}", one) for n, one in enumerate(subscriptions or [encode_subscription(["t"])])]
        request = Join("", "", "c", "/h", SESSION_MS, 10_000, "consumer", tuple(protocols), takes_ids=False)
        node = self.coordinator(group)
        joining = node.services.classic.join(self.client, group, request)
        return node.driver.start(result_or(joining, lambda error: Joined(error.kind.number, "")))

    def classic_leave(self, group: str, member: str) -> None:
        node = self.coordinator(group)
        assert self.result(node.driver.start(node.services.classic.leave(self.client, group, [(member, "")]))) == [0]
        self.run(0.2)

    def share_join(self, group: str) -> str:
        node = self.coordinator(group)
        joining = node.services.share_groups.heartbeat(self.client, group, ShareHeartbeat("m", 0, ("t",), "c", "/h"))
        return code(self.result(node.driver.start(error_number_of(joining))))

    def kafka_commit(self, group: str, partition: int = 0, topic: TopicId | None = None) -> str:
        """Commit an offset without being a member."""
        node = self.coordinator(group)
        entry = Entry(topic or self.topic, partition, 0, -1, "")
        committing = node.services.classic_commits.commit(self.client, Committer(group, "", "", -1), [entry], 3.0)
        return code(self.result(node.driver.start(committing))[0])

    def native_commit(self, group: str, partition: int = 0) -> str:
        """Commit an offset without the coordinator."""
        entry = g.CommitEntry(self.topic, partition, 0, 0, -1, Offset(0))
        return code(self.call(g.Commit(group, "", 3_000, (entry,))).entries[0])

    def names(self) -> list[str]:
        return [one.name for one in self.call(g.ListGroups()).groups]
