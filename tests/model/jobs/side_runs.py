"""Steps that use a topic of their own, beside the state of the program's topic."""

import asyncio

import corgi
from model.steps import Step

MISSING = "missing"  # no program creates it
OUTAGE_S = 20.0  # of a handler's database


class DropReceipt(Step):
    """Drop the receipt of a message that is refused. Its handler's attempt fails, or else the next ``flush``."""

    calls = ("Corgi.flush",)
    weights = (0, 0, 0, 1)
    can_overlap = False

    job: int
    in_handler: bool = False

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers), chance.random() < 0.5)

    def apply(self, state):
        return (1, 0) if self.in_handler else (0, 1)

    async def perform(self, run, state):
        """Return the numbers of dead letters, and of errors in two calls of ``flush``."""

        async def forward(_):
            run.mq.publish_nowait(MISSING, b"")

        dead = 0
        if self.in_handler:
            topic = await _create(run, self.job, "events", [(b"a", b"")])
            dead = (await run.mq.run(forward, topic, group="side", until_idle=True, attempts=1)).dead
        else:
            await forward(None)
        flushes = [await asyncio.gather(run.mq.flush(), return_exceptions=True) for _ in range(2)]
        return dead, sum(isinstance(outcome, corgi.CorgiError) for (outcome,) in flushes)


class DrainInOutage(Step):
    """Run until idle while the handler's database is down. The run raises, and the next handles everything in order."""

    weights = (0, 0, 0, 0, 1)
    duration_s = 3 * OUTAGE_S
    can_overlap = False

    job: int
    kind: str = "events"

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers), chance.choice(("events", "stream")))

    def apply(self, state):
        return "retries-pending", (b"1", b"2", b"3")

    async def perform(self, run, state):
        topic = await _create(run, self.job, self.kind, [(b"a", b"1"), (b"a", b"2"), (b"a", b"3")])
        applied, ends_at, code = [], run.site.now() + OUTAGE_S, None

        async def apply(message):
            if run.site.now() < ends_at:
                raise ConnectionError
            applied.append(message.value)

        try:
            await run.mq.run(apply, topic, group="side", until_idle=True)
        except corgi.CorgiError as error:
            code = error.code
        await run.mq.run(apply, topic, group="side", until_idle=True, **corgi.RETRY_FOR_A_DAY)
        return code, tuple(applied)


async def _create(run, number, kind, items):
    topic = await run.mq.topics.create(f"side-{number}", kind=kind, partitions=1)
    await run.mq.publish_many(topic.name, items)
    return topic.name


STEPS = (DropReceipt, DrainInOutage)
