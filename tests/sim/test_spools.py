"""Spool scenarios, driven through the SDK in a simulated cluster of three nodes."""

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from itertools import permutations
from typing import Any

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.records import encode_batch, restamped
from corgi.broker.node.node import Node
from corgi.client.consume.replay import replay
from corgi.client.publish.publishing import Publisher
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for
from corgi.core.log.spool import decode_file
from corgi.lab.history.model import History
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.sessions import Connections
from corgi.lab.sim.cluster import CLUSTER, Cluster, ClusterOptions
from corgi.lab.sim.world import World
from corgi.wire.spool_messages import Spool, SpoolReply

pytestmark = pytest.mark.long


class Story:
    """A cluster and a client. The topic "t" initially holds message 0."""

    def __init__(self) -> None:
        self.world = World(1)
        self.cluster = cluster = Cluster(self.world, ClusterOptions(groups=1, clock_skew=False))
        cluster.start_all()
        context = RunContext(self.world, Connections(cluster), cluster.members, History(), cluster.findings.violate)
        self.machine = Machine(context, "user", self._stay, lambda _: None)
        self.wait(1.5)
        self.topics, self.publisher = Topics(self.machine.shell), Publisher(self.machine.shell)
        self.do(self.topics.create("t", availability="available"))
        assert self.publish(0) == 0

    async def _stay(self, machine: Machine) -> None:
        await machine.stop.wait()

    def wait(self, seconds: float) -> None:
        self.world.run(self.world.now + seconds)
        assert not self.cluster.findings.violations

    def until(self, done: Callable[[], object], step_s: float = 0.005) -> None:
        limit = self.world.now + 60
        while not done():
            assert self.world.now < limit
            self.wait(step_s)

    def do(self, work: Awaitable[Any]) -> Any:
        async def run() -> Any:
            return await work

        with self.machine.loop.running():
            task = self.machine.loop.create_task(run())
        self.until(task.done)
        return task.result()

    def publish(self, number: int) -> NodeId:
        """Publish a message and return the node that spooled it, or 0 if it was not spooled."""
        return NodeId(self.do(self.publisher.publish("t", b"%d" % number, timestamp=1)).spooled_on)

    def node(self, number: NodeId) -> Node:
        process = self.cluster.process_of(number)
        assert process is not None
        return process.node

    def cut(self, only: int = 0) -> None:
        """Isolate all nodes from each other, or just the node ``only``."""
        self.cluster.network.unblock_all()
        for pair in permutations(self.cluster.members, 2):
            if only in (0, *pair):
                self.cluster.network.block(*pair, reset=True)

    def end(self) -> list[int]:
        """Heal the cluster, wait until all spools are drained, and return the topic's messages."""

        async def read() -> list[int]:
            found = replay(self.machine.shell, self.topics, "t", "earliest", "latest", None, committed=True)
            return [int(message.value) async for message in found]

        self.cluster.network.unblock_all()
        for node in self.cluster.down():
            self.cluster.start(node)
        self.until(lambda: not any(computer.disk.spool for computer in self.cluster.computers.values()))
        return list(self.do(read()))


@pytest.fixture
def story() -> Iterator[Story]:
    told = Story()
    told.cut()
    yield told
    told.machine.wind_up()


def test_publisher_keeps_order_through_an_outage_and_stops_spooling(story: Story) -> None:
    (node,) = {story.publish(number) for number in range(1, 20)}
    story.cluster.network.unblock_all()
    for number in range(20, 40):
        story.publish(number)
        story.wait(0.1)
    taken = story.node(node).counters["spool_taken_messages"]
    assert story.publish(40) == 0
    assert story.node(node).counters["spool_taken_messages"] == taken
    assert story.end() == list(range(41))


def test_batch_with_a_lost_reply_is_spooled_elsewhere_and_stored_once(story: Story) -> None:
    (first,) = {story.publish(-1), story.publish(1)}  # the first message may also have been sent to other nodes
    spool = story.cluster.computers[first].disk.spool
    before = dict(spool)
    with story.machine.loop.running():
        pending = story.publisher.publish_nowait("t", b"2", timestamp=1)
    story.until(lambda: spool != before, 0.000_01)
    story.cluster.kill(first, power=True)
    assert story.do(pending).spooled_on not in (0, first)
    story.cut(first)
    story.wait(2)
    assert {story.publish(number) for number in range(3, 12)} == {0}
    assert [number for number in story.end() if number >= 0] == [0, *range(2, 12), 1]


def test_a_node_that_is_killed_while_it_drains_stores_nothing_twice(story: Story) -> None:
    (node,) = {story.publish(number) for number in range(1, 20)}
    story.cluster.kill(node, power=True)
    story.cluster.start(node)
    story.until(lambda: story.node(node).status().counters["spool_messages"] == 19)
    story.cluster.network.unblock_all()
    story.until(lambda: story.node(node).counters.get("spool_drained_messages", 0) == 19, 0.000_1)
    story.cluster.kill(node, power=True)
    assert story.cluster.computers[node].disk.spool
    assert story.end() == list(range(20))


def test_publisher_leaves_an_isolated_node(story: Story) -> None:
    story.cut(story.publish(1))
    for number in range(2, 10):
        story.wait(1)
        story.publish(number)
    assert story.publish(10) == 0
    assert sorted(story.end()) == list(range(11))


def test_publisher_leaves_a_node_with_a_hung_disk(story: Story) -> None:
    first = story.publish(1)
    story.cluster.computers[first].disk.stuck_until = story.world.now + 6
    assert story.do(story.publisher.publish("t", b"2", timestamp=1, timeout=10)).spooled_on not in (0, first)
    assert sorted(story.end()) == [0, 1, 2]


def test_publisher_leaves_a_replaced_leader_that_has_acknowledged_nothing(story: Story) -> None:
    leader = story.machine.shell.core.routing.preferred(0)
    story.cluster.computers[leader].disk.stuck_until = story.world.now + 10
    with story.machine.loop.running():
        pending = story.publisher.publish_nowait("t", b"1", timestamp=1)
    story.wait(1.2)
    story.cut(leader)
    majority_since = story.world.now
    assert story.do(pending).offset == 1
    assert story.world.now - majority_since < 2
    story.publish(2)
    assert story.end() == [0, 1, 2]


def test_full_spools_and_disks_are_reported(story: Story) -> None:
    first = story.publish(1)
    story.node(first).options = replace(story.node(first).options, spool_bytes=1)
    assert story.publish(2) not in (0, first)
    assert story.node(first).status().counters["spool_full"]
    for computer in story.cluster.computers.values():
        computer.disk.full = True
    with pytest.raises(CorgiError, match="spool-full") as caught:
        story.publish(3)
    assert (caught.value.code, caught.value.in_doubt) == ("spool-full", False)
    for computer in story.cluster.computers.values():
        computer.disk.full = False
    assert story.publish(4)
    assert sorted(story.end()) == [0, 1, 2, 4]


def test_messages_of_a_deleted_topic_are_dropped_and_reported(story: Story) -> None:
    node = story.publish(1)
    story.cluster.kill(node)
    story.cut(node)
    story.do(story.topics.delete("t"))
    story.do(story.topics.create("t", availability="available"))
    assert story.end() == []
    assert story.node(node).counters["spool_dropped_messages"] == 1


def test_spooled_messages_survive_setting_and_identity_changes(story: Story) -> None:
    (node,) = {story.publish(1), story.publish(2)}
    story.cluster.kill(node)
    story.cut(node)
    story.do(story.topics.alter("t", availability="consistent"))
    assert story.publish(3) == 0
    story.do(story.topics.alter("t", max_batch_bytes=61))
    assert sorted(story.end()) == [0, 1, 2, 3]


def test_damage_loses_one_write_and_is_reported(story: Story) -> None:
    (node,) = {story.publish(number) for number in range(1, 5)}
    spool = story.cluster.computers[node].disk.spool
    content = spool[max(spool)]
    assert decode_file(b"another cluster!", content) == ([], len(content))
    for at in range(len(content)):
        entries, unreadable = decode_file(CLUSTER, content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])
        assert (len(entries), unreadable) == (2, len(content) // 3)
    spool[max(spool)] = b"?" + content[1:]
    assert story.end() == [0, 1, 3, 4]
    assert story.node(node).counters["spool_unreadable_bytes"] == len(content) // 3


def test_transactions_and_consistent_topics_are_not_spooled(story: Story) -> None:
    shell = story.machine.shell

    def spool(topic: str, batch: bytes | bytearray) -> Any:
        message = Spool(((shell.core.routing.topics[topic].topic, 0, len(batch)),))
        return story.do(ask_for(shell, message, SpoolReply, payload=[batch])).message

    story.end()
    story.do(story.topics.create("strict"))
    with pytest.raises(CorgiError, match="cannot be combined"):
        story.do(story.topics.alter("t", delays=True))
    story.cut()
    plain = encode_batch([(None, b"1", (), 1)])
    assert "idempotent" in spool("t", plain)
    assert "transaction" in spool("t", restamped(plain, 7, 0, 0, transactional=True))
    assert "availability=available" in spool("strict", restamped(plain, 7, 0, 0))
    with pytest.raises(CorgiError, match=r"no-quorum|timeout"):
        story.do(story.publisher.publish("strict", b"1", timeout=2))
    assert not any(computer.disk.spool for computer in story.cluster.computers.values())
