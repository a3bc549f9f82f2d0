"""The publisher of the queue topic: immediate and delayed messages, atomic blocks, and one that kills its worker."""

import asyncio

from corgi.base.errors import CorgiError
from corgi.base.topics import partitioners
from corgi.base.topics.partitioners import partition_of
from corgi.client.publish.atomic import AtomicBlocks
from corgi.client.publish.publishing import Publisher
from corgi.client.tasks import start_task
from corgi.core.state.queues import settled
from corgi.lab.history.model import OK, UNKNOWN, Send
from corgi.lab.sim.checks.queues import stored_in
from corgi.lab.sim.clients import queue_features as features
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.queue_context import KEYS, TOPIC, QueueContext
from corgi.lab.sim.clients.queue_workers import DEADLY
from corgi.lab.sim.world import WALL_AT_ZERO_MS

DEADLY_SHARE = 0.02  # of the messages, until there has been one
BLOCK_SHARE = 0.15
BURST_SHARE = 0.05


class QueuePublisher:
    """Publishes to random keys, a few of them often, for as long as the run produces. Every value is unique."""

    def __init__(self, topic: QueueContext, machine: Machine) -> None:
        self._topic = topic
        self._world = topic.world
        self._loop = machine.shell.loop
        self._chance = topic.world.stream("queue publisher")
        self._publisher = Publisher(machine.shell)
        self._blocks = AtomicBlocks(machine.shell, self._publisher)
        self._published = 0
        # A full retry table does not count deaths, so with a tiny one a deadly message could kill workers forever.
        self._deadly_left = settled.TRIES_MAX > KEYS

    async def run(self) -> None:
        interval_s = self._chance.choice((0.05, 0.1, 0.3))
        pending: set[asyncio.Task[None]] = set()
        while self._topic.context.producing or not self._published:  # an outage may have delayed the topic
            for _ in range(self._chance.choice((1, 1, 2, 8))):
                task = start_task(self._send(), loop=self._loop)
                pending.add(task)
                task.add_done_callback(pending.discard)
            await asyncio.sleep(interval_s * (0.5 + self._chance.random()))
        if pending:
            await asyncio.wait(pending)

    def _values(self, count: int) -> list[bytes]:
        self._published += count
        return [b"%d" % number for number in range(self._published - count + 1, self._published + 1)]

    async def _send(self) -> None:
        topic, chance = self._topic, self._chance
        key = f"k{int(KEYS * chance.random() ** 2)}"
        partition = partition_of(key.encode(), topic.partitions, partitioners.DEFAULT)
        try:
            if self._deadly_left and not topic.healed and chance.random() < DEADLY_SHARE:
                self._deadly_left = False  # never delayed: killing one worker after another takes long enough
                await self._send_now(key, partition, [DEADLY + self._values(1)[0]])
            elif features.TRANSACTIONS in topic.features and chance.random() < BLOCK_SHARE:
                await self._send_now(key, partition, self._values(chance.choice((2, 3))))
            elif features.TIMER_BURSTS in topic.features and chance.random() < BURST_SHARE:
                await topic.delayed.send_burst(self._publisher, key, partition, self._values(chance.choice((2, 5))))
            elif topic.delayed.wanted():
                await topic.delayed.send(self._publisher, key, partition, self._values(1)[0])
            else:
                await self._send_now(key, partition, self._values(1))
        except CorgiError as error:
            deleted = features.RECREATE in topic.features and error.code == "unknown-topic"
            if not error.retryable and error.code != "outcome-unknown" and not deleted:
                topic.context.violate("unjustified-refusal", f"publishing to {TOPIC}: {error}")

    async def _send_now(self, key: str, partition: int, values: list[bytes]) -> None:
        """Publish one message, or several in an atomic block."""
        send = Send("publisher", stored_in(partition), 0, tuple(values), self._world.now, False, status=UNKNOWN)
        self._topic.history.sends.append(send)
        if len(values) == 1:
            now_ms = WALL_AT_ZERO_MS + int(self._world.now * 1000)
            send.offset = (await self._publisher.publish(TOPIC, values[0], key=key, timestamp=now_ms)).offset
        else:
            async with self._blocks.block("", "5s") as block:
                for value in values:
                    block.publish(TOPIC, value, key=key)
            self._topic.count("queue_transactions")
        send.status = OK
