"""Topics in different Paxos groups, and transactions that a test ends step by step."""

import asyncio
from itertools import count

from corgi.base.records import encode_batch
from corgi.client.publish.transactions import Identity, Part, TwoPhases
from corgi.client.transport.requests import route_of
from waiting import eventually

GROUP = "workers"
_numbers = count()


async def paxos_groups(mq, topic):
    return [partition.group for partition in (await mq.topics.describe(topic)).partitions]


async def create_placed(mq, beside, *, together, **settings):
    """Create a topic whose name happens to put it in the Paxos groups of ``beside``, or in others. Return the name."""
    wanted = await paxos_groups(mq, beside)
    for number in range(200):
        name = f"{beside}-{'near' if together else 'far'}-{number}"
        await mq.topics.create(name, partitions=len(wanted), **settings)
        if (await paxos_groups(mq, name) == wanted) == together:
            return name
        await mq.topics.delete(name)
    raise AssertionError("no name has the wanted placement")


class OpenTransaction:
    """A two-phase transaction with one job for each key, in a topic of one partition."""

    def __init__(self, mq, life_s=600.0):
        self._mq = mq
        self._life_s = life_s
        self._steps = TwoPhases(mq._shell)
        self._identity = Identity(f"stepwise-{next(_numbers)}")

    async def publish(self, topic, *keys, value=b"in a transaction", headers=(), acknowledgements=()):
        """Return the first offset."""
        route = await route_of(self._mq._shell, topic)
        now_ms = int(self._mq._shell.wall() * 1000)
        batch = encode_batch([(key, value, headers, now_ms) for key in keys])
        part = Part(route.topic, 0, route.groups[0], len(keys), batch)
        await self._steps.begin(self._identity)
        [(offset, _)] = await self._steps.store(
            self._identity, [part], (), life_s=self._life_s, timeout_s=10, acknowledgements=acknowledgements
        )
        return offset

    async def commit(self):
        await self._steps.commit(self._identity, timeout_s=10)

    async def abort(self):
        await self._steps.fence(self._identity)


async def aborted(mq, topic, *keys):
    transaction = OpenTransaction(mq)
    offset = await transaction.publish(topic, *keys, value=b"aborted")
    await transaction.abort()
    return offset


async def take_all(mq, topic, group=GROUP):
    """Acknowledge jobs until none has come for two seconds, and return their values."""
    values = []
    async with mq.receiver(topic, group=group) as receiver:
        while jobs := await receiver.receive(100, 2):
            for job in jobs:
                values.append(job.value)
                await job.ack()
    return values


async def ready(mq, topic, group=GROUP):
    return (await mq.queues.stats(topic, group=group)).ready


async def run_until_drained(mq, handler, topic, **options):
    """Run an exactly-once handler until the topic has no unsettled job."""
    stop = asyncio.Event()
    run = asyncio.ensure_future(mq.run(handler, topic, group=GROUP, semantics="exactly_once", stop=stop, **options))

    async def is_drained():
        stats = await mq.queues.stats(topic, group=GROUP)
        return run.done() or not (stats.unsettled)

    await eventually(is_drained)
    stop.set()
    return await run
