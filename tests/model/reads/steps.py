"""The steps of a program on a partition with gaps. Faults strike only between them."""

import asyncio

from corgi.base.records import encode_batch
from corgi.client.publish.transactions import Part
from corgi.client.transport.requests import route_of
from corgi.lab.sim.clients.offset_readers import BY_KEY, READERS, Reading, read
from model.reads.rules import GROUP, KEYS, TOPIC, Entry
from model.states import Mismatch
from model.steps import Step, pick

CLEANUP_S = 3.0  # usually enough for a pass
LIFE_S = 900.0  # of a transaction
TIMEOUT_S = 10.0
READ_S = 30.0


class Publish(Step):
    weights = (6, 10)

    number: int
    key: str = "a"

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers), chance.choice(KEYS))

    def apply(self, state):
        state.log[self.number] = Entry(self.key)

    async def perform(self, run, state):
        run.offsets[self.number] = (await run.mq.publish(TOPIC, b"%d" % self.number, key=self.key)).offset


class PublishInTransaction(Publish):
    """Open a transaction with one message, and leave it open."""

    weights = (4, 8)

    def applies(self, state):
        return state.first_open() is None

    def apply(self, state):
        state.log[self.number] = Entry(self.key, is_open=True)

    async def perform(self, run, state):
        route = await route_of(run.mq._shell, TOPIC)
        batch = encode_batch([(self.key.encode(), b"%d" % self.number, (), int(run.site.now() * 1000))])
        part = Part(route.topic, 0, route.groups[0], 1, batch)
        await run.phases.begin(run.producer, places=[part.place])
        [(offset, _)] = await run.phases.store(run.producer, [part], (), life_s=LIFE_S, timeout_s=TIMEOUT_S)
        run.offsets[self.number] = offset


class EndTransaction(Step):
    weights = (1, 2)

    commits: bool = True

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.random() < 0.5)

    def applies(self, state):
        return state.first_open() is not None

    def apply(self, state):
        entry = state.log[state.first_open()]
        entry.is_open = False
        entry.is_aborted = not self.commits

    async def perform(self, run, state):
        if self.commits:
            await run.phases.commit(run.producer, timeout_s=TIMEOUT_S)
        else:
            await run.phases.fence(run.producer)


class Settle(Step):
    """Settle a key's messages before the open transaction, and give the cleanup time to delete them."""

    weights = (4, 8)

    key: str = "a"

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.choice(KEYS))

    def applies(self, state):
        return state.cleanup == "settled" and bool(state.decided())

    def apply(self, state):
        for number in state.decided():
            state.log[number].is_settled |= state.log[number].key == self.key

    async def perform(self, run, state):
        await run.mq.queues.purge(TOPIC, self.key, group=GROUP, until=run.offsets[state.decided()[-1]])
        await asyncio.sleep(CLEANUP_S)


class Trim(Step):
    """Delete everything up to a message, which may be in the open transaction or after it."""

    weights = (0, 1)

    last: int

    @classmethod
    def draw(cls, chance, state, run):
        last = pick(chance, state.log)
        return last and cls(last)

    def applies(self, state):
        return self.last in state.log

    def apply(self, state):
        for number, entry in state.log.items():
            entry.is_trimmed |= number <= self.last

    async def perform(self, run, state):
        await run.mq.topics.trim(TOPIC, {0: run.offsets[self.last] + 1})


class Read(Step):
    """Read from the message ``first``, or from the beginning, until the open transaction or the end."""

    weights = (8, 12)

    kind: str = "replay"
    first: int = 0

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.choice(list(READERS)), chance.choice([0, *state.decided()]))

    def applies(self, state):
        has_keys = state.cleanup != "delete"
        return (has_keys or self.kind not in BY_KEY) and self.first in (0, *state.decided())

    async def perform(self, run, state):
        first_open = state.first_open()
        stable = (await run.mq.topics.offsets(TOPIC))[0] if first_open is None else run.offsets[first_open]
        awaited = max([run.offsets[number] for number in state.required()], default=-1)
        first = run.offsets.get(self.first, 0)
        reading = Reading(run.mq, run.site.nodes, TOPIC, first, stable, awaited, KEYS, f"reader-{next(run.numbers)}")
        try:
            found = await asyncio.wait_for(read(self.kind, reading), READ_S)
        except TimeoutError:
            raise Mismatch("a reader does not reach the end", self.kind) from None
        received = [int(value) for _, value in found]
        run.report(f"it receives {received}", lambda model: model.check_read(received, self.first))


STEPS = (Publish, PublishInTransaction, EndTransaction, Settle, Trim, Read)
