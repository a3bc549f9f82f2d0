"""The operator of the queue topic: resets groups, purges and inspects queues, and deletes and recreates the topic."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

from corgi.base.errors import NOT_LEADER, PARTITION_NOT_OPEN, CorgiError
from corgi.base.topics import partitioners
from corgi.base.topics.partitioners import partition_of
from corgi.client.admin.groups import Groups
from corgi.client.admin.queues import Queues
from corgi.client.core.links import Answer
from corgi.client.topics.api import Topics
from corgi.lab.sim.checks.queues import Purge, Reset
from corgi.lab.sim.clients import queue_features as features
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.queue_context import KEYS, TOPIC, QueueContext
from corgi.wire.group_messages import ResetGroup, ResetGroupReply
from corgi.wire.messages import WireMessage
from corgi.wire.queue_messages import PurgeQueues, PurgeQueuesReply

PAUSE_S = 0.4
PEEKED = 3
TIMEOUT = "3s"
REFUSED = (NOT_LEADER, PARTITION_NOT_OPEN)  # the node has not begun to execute the request
# Errors that a correct cluster may return: a group has no members yet, or the topic or a message has just been deleted.
EXPECTED = frozenset({"outcome-unknown", "unknown-group", "unknown-topic", "offset-out-of-range"})


class QueueOperator:
    """Runs one task for each feature that needs an operator, until ``until`` (s)."""

    def __init__(self, topic: QueueContext, until: float) -> None:
        self._topic = topic
        self._world = topic.world
        self._until = until
        self._chance = topic.world.stream("queue operator")
        self._resets_unrefused = 0
        self._purges_unrefused = 0
        tasks = {
            features.RESETS: self._reset,
            features.PURGES: self._purge,
            features.LOOKUPS: self._look_up,
            features.RECREATE: self._recreate,
        }
        self.tasks = [task for name, task in tasks.items() if name in topic.features]

    async def run(self, machine: Machine) -> None:
        machine.asked, machine.saw = self._count_request, self._count_refusal
        await asyncio.gather(*[task(machine) for task in self.tasks])

    def _count_request(self, message: WireMessage) -> None:
        self._resets_unrefused += isinstance(message, ResetGroup)
        self._purges_unrefused += isinstance(message, PurgeQueues)

    def _count_refusal(self, _: WireMessage, answer: Answer) -> None:
        self._resets_unrefused -= isinstance(answer, ResetGroupReply) and answer.error in REFUSED
        self._purges_unrefused -= isinstance(answer, PurgeQueuesReply) and answer.error in REFUSED

    async def _some_time(self) -> None:
        await asyncio.sleep(max(0.0, self._until - self._world.now) * (0.3 + 0.7 * self._chance.random()))

    async def _attempt(self, name: str, call: Callable[[], Awaitable[object]]) -> bool:
        """Return whether the call succeeded. Report an error that is neither retryable nor expected."""
        try:
            await call()
        except CorgiError as error:
            if not error.retryable and error.code not in EXPECTED:
                self._topic.context.violate("unjustified-refusal", f"{name}: {error}")
            return False
        self._topic.count(name)
        return True

    def _queue(self) -> tuple[str, str]:
        """Draw a consumer group and a key."""
        return self._chance.choice(self._topic.groups), f"k{int(KEYS * self._chance.random() ** 2)}"

    async def _reset(self, machine: Machine) -> None:
        await self._some_time()
        topic, group = self._topic, self._chance.choice(self._topic.groups)
        targets = {}
        for partition in range(topic.partitions):
            record = topic.record(partition)
            targets[partition] = self._chance.choice((0, record.end, self._chance.randint(record.start, record.end)))
        reset = Reset(group, targets, self._world.now)
        topic.history.resets.append(reset)
        groups = Groups(machine.shell, Topics(machine.shell))
        confirmed = await self._attempt("queue_resets", lambda: groups.reset(group, TOPIC, targets, timeout=TIMEOUT))
        # A request that was sent twice, or never answered, may still take effect at any later time.
        reset.ended = self._world.now if confirmed and self._resets_unrefused == 1 else inf

    async def _purge(self, machine: Machine) -> None:
        queues = Queues(machine.shell)
        for _ in range(3):
            await self._some_time()
            group, key = self._queue()
            purge, before, topic_id = Purge(group, key.encode()), self._purges_unrefused, self._topic.topic
            self._topic.history.purges.append(purge)
            confirmed = await self._attempt("queue_purges", partial(queues.purge, TOPIC, key, group=group))
            if confirmed and self._purges_unrefused == before + 1 and self._topic.topic == topic_id:
                ends = self._topic.record(partition_of(key.encode(), self._topic.partitions, partitioners.DEFAULT)).end
                purge.end = ends if self._topic.deleted_at == inf else inf

    async def _look_up(self, machine: Machine) -> None:
        queues = Queues(machine.shell)
        while self._topic.context.producing:
            await asyncio.sleep(PAUSE_S * self._chance.random())
            group, key = self._queue()
            await self._attempt("queue_lookups", lambda: self._peek(queues, group, key))  # noqa: B023
            if self._chance.random() < 0.2:
                await self._attempt("queue_lists", lambda: queues.list(TOPIC, group=group))  # noqa: B023
                await self._attempt("queue_tops", lambda: queues.top(TOPIC))

    async def _peek(self, queues: Queues, group: str, key: str) -> None:
        """Check that a lookup finds the oldest message that was waiting both before and after the call."""
        topic = self._topic
        partition = partition_of(key.encode(), topic.partitions, partitioners.DEFAULT)
        record, began, time = topic.record(partition), self._world.now, topic.context.time
        stored = {offset for offset, message in record.messages.items() if message.key == key.encode()}
        acknowledged = stored & {send.offset for send in topic.history.sends if send.partition.number == partition}
        found = [message.offset for message in await queues.peek(TOPIC, key, group=group, limit=PEEKED)]
        waiting = [offset for offset in sorted(acknowledged) if not topic.is_done(group, partition, offset)]
        missed = [offset for offset in waiting if offset not in found and (not found or offset < found[-1])]
        if topic.deleted_at < inf:  # a delayed copy of that request can take effect at any time
            exemption = "topic deleted"
        elif topic.history.was_reset(group, began, self._world.now):
            exemption = "reset"
        else:
            exemption = "expired" if all(record.over_limit(offset, time) for offset in missed) else ""
        if topic.context.tally.fails("queue-lookup", missed, exemption):
            text = f"a lookup of {key} for {group} returned offsets {found}, but {missed} of partition {partition} wait"
            topic.context.violate("queue-lookup", text)

    async def _recreate(self, machine: Machine) -> None:
        await self._some_time()
        if self._topic.healed:  # the publisher stops soon, so the new topic might stay empty
            return
        topics = Topics(machine.shell)
        self._topic.deleted_at = self._world.now
        await self._attempt("queue_topics_deleted", lambda: topics.delete(TOPIC, timeout=TIMEOUT))
        await asyncio.sleep(self._chance.choice((0.0, 0.5)))
        while True:  # a delayed copy of the request can delete the new topic too
            last = not self._topic.context.producing
            await self._topic.create_again(machine)
            if last:
                return
            await asyncio.sleep(PAUSE_S)
