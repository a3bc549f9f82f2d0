"""The focus on mirroring: two real mirrors, which are restarted at random, copy a model source until its promotion.

The source has gaps, transactions and trims. Another client tries to publish to the copy.

The messages, offsets, log starts and cursors equal the source's (``mirror-differs``).
"""

import asyncio
from contextlib import nullcontext, suppress
from typing import override

from corgi.base.errors import CorgiError
from corgi.base.records import encode_batch
from corgi.client.consume.replay import replay
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for, info_of
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.mirror_source import GROUP, TOPIC, ModelSource
from corgi.lab.sim.clients.retrying import RETRY_S, until_done
from corgi.lab.sim.faults import Faults
from corgi.lab.sim.focus.scenario import Scenario
from corgi.mirror.pace import Pace
from corgi.mirror.plan import Selection
from corgi.mirror.promotion import Waits, promote_topics
from corgi.mirror.runner import Mirror
from corgi.mirror.target import Target
from corgi.wire.group_messages import Cursors, CursorsReply
from corgi.wire.messages import Produce, ProduceReply

PACE = Pace(poll_s=0.04, linger_s=0.001, retry_s=0.1, topics_s=0.5, groups_s=0.3)
PROMOTE_S = 10.0


class Mirroring(Scenario):
    """Checks that the promoted copy has the source's committed messages, offsets and cursors, and nothing else."""

    settle_s = 30.0
    required = ("mirrored_records",)
    checks = ("mirror-differs",)

    def __init__(self, context: RunContext, faults: Faults) -> None:
        super().__init__(context, faults)
        self._source = ModelSource(self.world.stream("mirror source"))
        self._promoted = False

    @override
    def start(self) -> None:
        self.spawn("operator", self._operate)
        for name in ("mirror 1", "mirror 2"):
            self.spawn(name, self._mirror)

    async def _mirror(self, machine: Machine) -> None:
        while not self._promoted:
            mirror = Mirror(self._source, Target(machine.shell), Selection(), lambda _: None, PACE)
            with suppress(CorgiError, TimeoutError):
                async with asyncio.timeout(0.3 + 2 * self.chance.random()):
                    await mirror.run()
            await asyncio.sleep(RETRY_S)

    async def _operate(self, machine: Machine) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._intrude(machine))
            while self.context.producing:
                log = self.chance.choice(self._source.partitions)
                for _ in range(self.chance.choice((1, 1, 25))):
                    log.grow(self.chance)
                log.committed = self.chance.randint(log.committed, log.end)
                await asyncio.sleep(0.1)
        waits = Waits(lambda: asyncio.sleep(0), PROMOTE_S)
        while not self._promoted:
            try:
                await promote_topics(Target(machine.shell), Selection(), lambda _: nullcontext(self._source), waits)
                self._promoted = True
            except CorgiError:
                await asyncio.sleep(RETRY_S)
        await until_done(lambda: self._compare(machine))

    async def _intrude(self, machine: Machine) -> None:
        """Publish to the copy, and trim the source behind it."""
        batch = encode_batch([(b"k", b"intruder", (), 1)])
        while self.context.producing:
            with suppress(CorgiError):
                info = await info_of(machine.shell, TOPIC)
                for partition, end in (await Topics(machine.shell).offsets(TOPIC)).items():
                    log = self._source.partitions[partition]
                    log.start = max(log.start, end // 4)
                message = Produce(2, 1_000, ((info.topic, 0, len(batch)),))
                await ask_for(machine.shell, message, ProduceReply, group=info.groups[0], payload=[batch])
                self.context.violate("mirror-differs", "a mirrored topic accepted a message")
            await asyncio.sleep(0.5)

    async def _compare(self, machine: Machine) -> None:
        shell, topics = machine.shell, Topics(machine.shell)
        described = await topics.describe(TOPIC)
        messages = [one async for one in replay(shell, topics, TOPIC, "earliest", "latest", None, committed=True)]
        cursors = {one.partition: one.offset for one in (await ask_for(shell, Cursors(GROUP), CursorsReply)).cursors}
        for copy, log in zip(described.partitions, self._source.partitions, strict=True):
            p = copy.partition
            records = [(one.offset, one.value) for one in messages if one.partition == p]
            found = (copy.start, copy.end, cursors.get(p), records)
            expected = (log.start, log.end, log.committed, [one for one in log.visible if one[0] >= log.start])
            if self.tally.fails("mirror-differs", found != expected):
                self.context.violate("mirror-differs", f"partition {p} has {found}, but its source has {expected}")
        self.cluster.count("mirrored_records", len(messages))
        self.context.history.other_operations += len(messages)
