"""A topic with ``availability=available``, to which the SDK publishes while majorities are lost for seconds at a time.

At the end all spools must be empty, and the topic is read back. Every message with a receipt must be there, unless it
was spooled on a disk that was lost. No message may be there twice, and messages that a publisher sent to only one node
must be in order. A message that was in flight when the majority was lost may still be stored through the normal path,
ahead of older messages in the spool.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass

from corgi.base.ids import NodeId
from corgi.base.records import decode_batch
from corgi.client.consume.replay import replay
from corgi.client.core.batch import Outcome
from corgi.client.topics.api import Topics
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.queue_context import repeat
from corgi.lab.sim.world import WALL_AT_ZERO_MS, World
from corgi.wire.messages import Produce
from corgi.wire.spool_messages import Spool

SHARE = 0.1  # of the seeds
TOPIC = "available"
PARTITIONS = 3
INTERVAL_S = 0.08
OUTAGE_S = 2.5
OUTAGES_APART_S = 9.0
CRASH_CHANCE = 0.06  # probability that a node is killed around the time of a spool write


def wanted(world: World, asked: bool | None) -> bool:
    """Return whether a run has such a topic. With ``asked`` None the seed decides."""
    return world.stream("available").random() < SHARE if asked is None else asked


@dataclass(slots=True)
class _Sent:
    publisher: str
    value: bytes
    outcome: Outcome
    index: int


class AvailableTopic:
    """The workload. Its own faults end at ``until`` (s)."""

    def __init__(self, context: RunContext, until: float) -> None:
        self._context = context
        self._world = context.world
        self._cluster = context.connections.cluster
        self._chance = context.world.stream("available topic")
        self._until = until
        self._machines: list[Machine] = []
        self._sent: list[_Sent] = []
        self._spooled_on: dict[bytes, dict[NodeId, int]] = {}  # value -> spooling node -> its wipe count at the time
        self._produced: set[bytes] = set()  # values that a node received in a normal produce request
        self._topic = -1
        self._audited = False

    @property
    def published(self) -> int:
        return len(self._sent)

    def start(self) -> None:
        self._cluster.on_batches = self._asked
        self._begin("early publisher")

    def idle(self) -> bool:
        """Start the audit once all spools are drained, and return whether it is over. Polled after publishing stops."""
        if self.unfinished():
            return False
        if not self._audited:
            self._audited = True
            self._machines.append(Machine(self._context, "spool auditor", self._audit, lambda _: None))
            return False
        return True

    def unfinished(self) -> list[str]:
        computers = [computer for computer in self._cluster.computers.values() if computer.process is not None]
        waiting = [f"the spool of node {computer.id} is not drained" for computer in computers if computer.disk.spool]
        down = [f"node {node} is down" for node in self._cluster.down()]
        return waiting + down + [f"{machine.name} runs" for machine in self._machines if machine.alive]

    def wind_up(self) -> None:
        for machine in self._machines:
            machine.wind_up()

    # ---- faults

    def _plan(self) -> None:
        """Schedule the outages once the topic exists. The second publisher connects during the first."""
        at = self._world.now + 2 * self._chance.random()
        if at < self._until:
            self._world.at(at + 0.5, self._begin, "late publisher")
        while at + OUTAGE_S < self._until:
            self._world.at(at, self._outage)
            at += OUTAGES_APART_S

    def _outage(self) -> None:
        """Partition all nodes from each other. Clients still reach them."""
        network, members = self._cluster.network, self._cluster.members
        pairs = [(one, other) for one in members for other in members if one != other]
        self._world.note("faults", "no majority anywhere")
        for pair in pairs:
            network.block(*pair)
            self._world.after(OUTAGE_S, network.unblock, *pair)

    def _asked(self, node: NodeId, message: Produce | Spool, payload: memoryview) -> None:
        at = 0
        for topic, _, length in message.batches:
            for record in decode_batch(payload[at : at + length]) if topic == self._topic else ():
                if isinstance(message, Produce):
                    self._produced.add(record.value or b"")
                else:
                    self._spooled_on.setdefault(record.value or b"", {})[node] = self._cluster.computers[
                        node
                    ].disk.wipes
            at += length
        if isinstance(message, Spool) and self._chance.random() < CRASH_CHANCE:
            self._world.after(self._chance.random() * 0.0008, self._crash, node)

    def _crash(self, node: NodeId) -> None:
        away_s = 3 * self._chance.random()
        if self._world.now + away_s < self._until and not self._cluster.down():
            self._cluster.kill(node)
            self._world.after(away_s, self._cluster.start, node)

    # ---- publishing

    def _begin(self, name: str) -> None:
        self._machines.append(Machine(self._context, name, self._publish, lambda _: None))

    async def _publish(self, machine: Machine) -> None:
        if machine is self._machines[0]:
            await self._create(machine)
            self._topic = machine.shell.core.routing.topics[TOPIC].topic
            self._plan()
        producer = machine.shell.core.producer
        while self._context.producing:
            for _ in range(self._chance.choice((1, 1, 2, 6))):
                value = b"%d" % len(self._sent)
                now_ms = WALL_AT_ZERO_MS + int(self._world.now * 1000)
                handle = producer.publish(TOPIC, None, value, None, now_ms, self._chance.randrange(PARTITIONS))
                self._sent.append(_Sent(machine.name, value, *handle))
            await asyncio.sleep(INTERVAL_S * (0.5 + self._chance.random()))
        for outcome in producer.unfinished():
            await machine.shell.until(outcome.when_done)
        last = [producer.publish(TOPIC, None, None, None, WALL_AT_ZERO_MS, number)[0] for number in range(PARTITIONS)]
        for outcome in last:
            await machine.shell.until(outcome.when_done)
            if outcome.observe_error() is not None:
                self._context.violate("stuck", f"{machine.name} cannot publish after healing: {outcome.error}")

    async def _create(self, machine: Machine) -> None:
        create = Topics(machine.shell).create
        await repeat(lambda: create(TOPIC, partitions=PARTITIONS, exist_ok=True, availability="available"))

    # ---- the check

    async def _audit(self, machine: Machine) -> None:
        messages = replay(machine.shell, Topics(machine.shell), TOPIC, "earliest", "latest", None, committed=True)
        found = [(one.value, one.offset) async for one in messages if one.value]
        violate = self._context.violate
        for value, times in Counter(value for value, _ in found).items():
            if times > 1:
                violate("duplicate", f"{TOPIC} holds {value!r} {times} times")
        offsets = dict(found)
        last: dict[tuple[str, int, int], int] = {}
        for sent in self._sent:
            outcome, offset, handed = sent.outcome, offsets.get(sent.value), self._spooled_on.get(sent.value, {})
            if outcome.observe_error() is not None:
                continue
            self._context.history.other_operations += 1
            self._check_there(sent, offset)
            if offset is not None and len(handed) <= 1:
                way = (sent.publisher, outcome.partition, next(iter(handed), 0))
                exemption = "also sent the normal way" if handed and sent.value in self._produced else ""
                if self._context.tally.fails("reordered", offset < last.get(way, -1), exemption):
                    violate("reordered", f"{TOPIC}: {sent.value!r} of {way} is at {offset}, before {last[way]}")
                last[way] = max(offset, last.get(way, -1))
            self._cluster.count("spooled_on_several_nodes", len(handed) > 1)

    def _check_there(self, sent: _Sent, offset: int | None) -> None:
        node = NodeId(sent.outcome.spooled_on)
        self._cluster.count("spooled_receipts", bool(node))
        if not node and offset != (expected := sent.outcome.base_offset + sent.index):
            self._context.violate(
                "lost-write", f"{TOPIC}: {sent.value!r} was acknowledged at {expected}, but is at {offset}"
            )
        if not node:
            return
        kept = self._spooled_on[sent.value][node] == self._cluster.computers[node].disk.wipes
        exemption = "" if kept and node in self._cluster.members else "spool on a lost disk"
        if self._context.tally.fails("lost-write", offset is None, exemption):
            self._context.violate("lost-write", f"{TOPIC}: {sent.value!r} was spooled on node {node}, but is lost")
