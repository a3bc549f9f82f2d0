"""A topic with deduplicated publishes, a recurring schedule, reads by key and a pull receiver, and their checks."""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from corgi.base.errors import CorgiError
from corgi.base.jobs.origin_headers import SCHEDULED_AT
from corgi.client.admin.schedules import Schedules
from corgi.client.consume.api import ConsumerApi
from corgi.client.consume.received import Received
from corgi.client.messages import Message, Receipt
from corgi.lab.sim.checks.true_time import Deadline, Kind
from corgi.lab.sim.clients.machines import Machine, Program
from corgi.lab.sim.clients.queue_context import QueueContext
from corgi.lab.sim.clients.retrying import until_done

TOPIC = "once"
PUBLISHERS = 2
PREFETCH = 3  # the credits of two partitions add up to more
RETRY_S = 0.2
WINDOW_S = 30 * 86_400


class OnceTopic:
    """Several publishers race to publish the same IDs. ``run`` ends with an audit of the topic."""

    def __init__(self, context: QueueContext, spawn: Callable[[str, Program], Machine]) -> None:
        self._context = context.context
        self._count = context.count
        self._spawn = spawn
        self._receipts: dict[bytes, list[Receipt]] = {}  # by ID
        self._asked_at: dict[bytes, float] = {}  # when each ID was first sent
        self._acknowledged: set[tuple[int, int]] = set()

    async def run(self, machine: Machine) -> None:
        mq, schedules = ConsumerApi(machine.shell), Schedules(machine.shell)
        await until_done(lambda: mq.topics.create(TOPIC, partitions=2, queues=True, keyless=True, exist_ok=True))
        await until_done(lambda: schedules.put("tick", TOPIC, b"", cron="* * * * * *"))
        others = [self._spawn(f"once publisher {number}", self._publish) for number in range(PUBLISHERS)]
        await self._receive(machine, mq)
        while any(other.alive for other in others):  # noqa: ASYNC110 - each machine has its own event loop
            await asyncio.sleep(RETRY_S)
        try:
            await until_done(lambda: schedules.delete("tick", TOPIC))
        except CorgiError as error:
            if error.code != "unknown-schedule":  # an earlier attempt has deleted it
                raise

        async def audit() -> None:
            self._verify([message async for message in mq.replay(TOPIC)])

        await until_done(audit)

    async def _publish(self, machine: Machine) -> None:
        mq, number = ConsumerApi(machine.shell), 0
        while self._context.producing:
            id_ = f"id{number}"
            self._asked_at.setdefault(id_.encode(), self._context.world.now)
            with suppress(CorgiError):
                receipt = await mq.publish(TOPIC, machine.name, key=id_, dedup_id=id_, dedup_for=WINDOW_S)
                self._receipts.setdefault(id_.encode(), []).append(receipt)
                number += 1
                found = await mq.get(TOPIC, id_)
                if self._context.tally.fails("stale-lookup", found is None or found.offset < receipt.offset):
                    self._context.violate("stale-lookup", f"{id_} was acknowledged with {receipt}, but get has {found}")
            await asyncio.sleep(0.3 * machine.chance.random())

    async def _receive(self, machine: Machine, mq: ConsumerApi) -> None:
        receiver, held = mq.receiver(TOPIC, group="pullers", prefetch=PREFETCH), list[Received[bytes]]()
        while self._context.producing:
            await asyncio.sleep(0.4 * machine.chance.random())
            try:
                messages = await receiver.receive(10, RETRY_S)
            except CorgiError:  # the topic could not be looked up during an outage
                await receiver.close()
                receiver, held = mq.receiver(TOPIC, group="pullers", prefetch=PREFETCH), []
                continue
            held += messages
            self._context.tally.judge("redelivered-after-ack", len(messages))
            if self._context.tally.fails("over-prefetch", len(held) > PREFETCH):
                self._context.violate("over-prefetch", f"a receiver with prefetch {PREFETCH} holds {held}")
            if again := [one for one in messages if (one.partition, one.offset) in self._acknowledged]:
                self._context.violate("redelivered-after-ack", f"{again} had been acknowledged")
            if held and machine.chance.random() < 0.7:
                await self._settle(held.pop(0), release=machine.chance.random() < 0.3)
        await receiver.close()

    async def _settle(self, message: Received[bytes], *, release: bool) -> None:
        with suppress(CorgiError, TimeoutError):
            async with asyncio.timeout(1):
                await (message.release() if release else message.ack())
            if not release:
                self._acknowledged.add((message.partition, message.offset))

    def _verify(self, messages: list[Message[bytes]]) -> None:
        times = Counter(message.header(SCHEDULED_AT) for message in messages if message.key is None)
        for time, count in times.items():
            if self._context.tally.fails("schedule-twice", count > 1):
                self._context.violate("schedule-twice", f"the schedule published the time {time!r} {count} times")
        self._count("schedules_fired", len(times))
        for id_, receipts in self._receipts.items():
            stored = [message.offset for message in messages if message.key == id_]
            if not {receipt.offset for receipt in receipts} <= set(stored):
                self._context.violate("lost-write", f"{id_!r} has the receipts {receipts}, but is stored at {stored}")
            firsts = sum(not receipt.duplicate for receipt in receipts)
            window = Deadline(Kind.DURATION, self._asked_at[id_], self._asked_at[id_] + WINDOW_S)
            again_at = self._context.world.now if max(len(stored), firsts) > 1 else window.due
            if self._context.time.too_early("dedup-twice", window, again_at):
                self._context.violate("dedup-twice", f"{id_!r} is stored at {stored}, with the receipts {receipts}")
            self._count("publishes_deduplicated", len(receipts) - firsts)
