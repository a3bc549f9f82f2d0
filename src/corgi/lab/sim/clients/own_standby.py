"""A cluster as its own standby: a real mirror copies some of its topics under other names."""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, override

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi
from corgi.client.transport.endpoint import resolve
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import RETRY_S
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.pace import Pace
from corgi.mirror.plan import Selection
from corgi.mirror.promotion import Waits, promote_topics
from corgi.mirror.runner import Mirror
from corgi.mirror.source import Fetched, Position, Settings, SourceTopic
from corgi.mirror.target import Target

PRIMARY, STANDBY = "", "standby-"  # prefixes of the topics
ADDRESS = "corgi://primary:1"
PACE = Pace(poll_s=0.1, linger_s=0.01, retry_s=0.1, topics_s=1.0, groups_s=2.0, jobs_s=0.1)


class RenamedSource(CorgiSource):
    """The primary's topics, under the names of their copies. Fetches return nothing of the ``stalled`` ones."""

    def __init__(self, machine: Machine, names: Collection[str], stalled: Collection[str] = ()) -> None:
        super().__init__(client_of(machine), ADDRESS)
        self._names = names
        self._stalled = stalled

    @override
    async def fetch(
        self, lane: int, positions: Sequence[Position], bytes_max: int, wait_s: float
    ) -> dict[tuple[str, int], Fetched]:
        found = await super().fetch(lane, positions, bytes_max, wait_s)
        stalled = self._stalled if wait_s else ()  # ``bounds`` fetches too, without waiting
        if stalled:
            await asyncio.sleep(wait_s)
        return {place: one for place, one in found.items() if place[0] not in stalled}

    @override
    async def topics(self) -> dict[str, SourceTopic]:
        found = [one for name, one in (await super().topics()).items() if name in self._names]
        self._infos = {STANDBY + one.name: self._infos[one.name] for one in found}
        return {STANDBY + one.name: one._replace(name=STANDBY + one.name) for one in found}

    @override
    async def settings(self, names: Sequence[str], replicas: int) -> Mapping[str, Settings]:
        """Put each copy into the other Paxos group, because the ids of timers are unique in a group."""
        found = await super().settings(names, replicas)
        return {name: one._replace(anchor=1 - one.anchor) for name, one in found.items()}


async def run_mirror(names: Collection[str], machine: Machine) -> None:
    while True:
        mirror = Mirror(RenamedSource(machine, names), Target(machine.shell), Selection(), lambda _: None, PACE)
        with suppress(CorgiError):
            return await mirror.run()
        await asyncio.sleep(RETRY_S)


async def promote(names: Collection[str], machine: Machine) -> None:
    """Wait until all these topics are mirrored, and promote them."""

    def reach_primary(_address: str) -> Any:
        return nullcontext(RenamedSource(machine, names))

    waits = Waits(partial(asyncio.sleep, 0), 10.0, drain_s=0.0)
    while True:
        with suppress(CorgiError):
            if len(await client_of(machine).mirrors()) == len(names):
                await promote_topics(Target(machine.shell), Selection(), reach_primary, waits, force=False)
                return
        await asyncio.sleep(RETRY_S)


def client_of(machine: Machine) -> Corgi:
    return Corgi(machine.shell, resolve(ADDRESS))
