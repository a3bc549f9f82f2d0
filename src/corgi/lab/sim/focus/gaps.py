"""The focus on reads of partitions with gaps, beside an open transaction.

Three topics lose messages: by ``cleanup=settled``, by compaction and by trims. In each round, a client stores some
messages and opens a transaction after them. It has the newest ones deleted, reads the partition with every kind of
reader, and only then ends the transaction.

Every reader ends while the transaction is open. It has each remaining message (``gap-skipped``), and none that is not
committed (``gap-uncommitted``).
"""

import asyncio
from functools import partial
from itertools import count
from typing import Any, override

from corgi.base.errors import CorgiError
from corgi.base.records import encode_batch
from corgi.client.corgi import Corgi
from corgi.client.publish.transactions import Identity, Part, TwoPhases
from corgi.client.transport.requests import route_of
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.offset_readers import BY_KEY, READERS, Found, Reading, read
from corgi.lab.sim.clients.own_standby import client_of
from corgi.lab.sim.clients.retrying import RETRY_S, is_transient, until_done
from corgi.lab.sim.focus.scenario import Scenario

GROUP = "workers"
DOOMED = "doomed"  # the key of the messages that may be deleted
CLEANUP_S = 2.5  # the longest wait for a deletion
LIFE_S = 600.0  # of a transaction, which only its client ends
SETTINGS: dict[str, dict[str, Any]] = {
    "settled": {"queues": True, "cleanup": "settled", "cleanup_groups": [GROUP], "min_compaction_lag_ms": 0},
    "compacted": {"cleanup": "compact", "delete_retention_ms": 0, "min_cleanable_dirty_ratio": 0},
    "trimmed": {},
}


class Gaps(Scenario):
    """Checks that each reader ends, with every message that remains and with none of an open or aborted transaction."""

    faults_s = 4.0
    settle_s = 90.0
    required = ("reads_beside_transactions",)
    checks = ("gap-skipped", "gap-uncommitted")

    @override
    def start(self) -> None:
        for topic in SETTINGS:
            self.spawn(topic, _Partition(self, topic).run)


class _Partition:
    """The only client of one topic."""

    def __init__(self, scenario: Scenario, topic: str) -> None:
        self._scenario = scenario
        self._topic = topic
        self._chance = scenario.world.stream(f"gaps in {topic}")
        self._numbers = count()
        self._keys = [DOOMED]
        self._kept: dict[int, bytes] = {}  # the values that must remain, by offset
        self._hidden: set[bytes] = set()  # the values of open and aborted transactions
        self._open = b""  # the value in the present transaction
        self._identity = Identity(topic)

    async def run(self, machine: Machine) -> None:
        mq = client_of(machine)
        await until_done(partial(mq.topics.create, self._topic, partitions=1, exist_ok=True, **SETTINGS[self._topic]))
        await self._round(machine, mq)
        while self._scenario.context.producing:
            await self._round(machine, mq)

    async def _round(self, machine: Machine, mq: Corgi) -> None:
        self._keys.append(f"kept-{len(self._keys)}")
        kept, value = await until_done(partial(self._publish, mq, self._keys[-1]))
        self._kept[kept] = value
        for _ in range(self._chance.randint(1, 6)):
            await until_done(partial(self._publish, mq, DOOMED))
        stable = await self._open_transaction(machine)
        await until_done(partial(self._delete, mq, kept, stable))
        await asyncio.sleep(self._chance.random() * CLEANUP_S)
        kinds = [kind for kind in READERS if kind not in BY_KEY or SETTINGS[self._topic]]
        await asyncio.gather(*[self._read(mq, kind, stable) for kind in kinds])
        await self._end_transaction(machine)

    async def _publish(self, mq: Corgi, key: str) -> tuple[int, bytes]:
        """Publish a message. A repeat for a kept key would supersede its first copy, so only the last one counts."""
        value = b"%d" % next(self._numbers)
        return (await mq.publish(self._topic, value, key=key)).offset, value

    async def _open_transaction(self, machine: Machine) -> int:
        """Store a message in a new transaction, and return its offset."""
        steps = TwoPhases(machine.shell)
        while True:
            self._open = b"%d" % next(self._numbers)
            self._hidden.add(self._open)
            batch = encode_batch([(DOOMED.encode(), self._open, (), int(machine.shell.wall() * 1000))])
            try:
                route = await route_of(machine.shell, self._topic)
                part = Part(route.topic, 0, route.groups[0], 1, batch)
                self._identity.maybe_fenced = None  # no other producer uses the name
                await steps.begin(self._identity, places=[part.place])
                [(offset, _)] = await steps.store(self._identity, [part], (), life_s=LIFE_S, timeout_s=2.0)
            except CorgiError as error:
                if not (is_transient(error) or error.code.startswith("transaction-")):
                    raise
                await until_done(partial(steps.fence, self._identity))
                await asyncio.sleep(RETRY_S)
            else:
                return offset

    async def _end_transaction(self, machine: Machine) -> None:
        steps = TwoPhases(machine.shell)
        if self._chance.random() < 0.5:
            self._hidden.remove(self._open)
            try:
                await steps.commit(self._identity, timeout_s=2.0)
            except CorgiError as error:
                if not (is_transient(error) or error.code.startswith("transaction-")):
                    raise
            else:
                return
        await until_done(partial(steps.fence, self._identity))

    async def _delete(self, mq: Corgi, kept: int, stable: int) -> None:
        """Have messages before the transaction deleted. A compacted topic needs no call."""
        if self._topic == "settled":
            await mq.queues.purge(self._topic, DOOMED, group=GROUP, until=stable - 1)
        elif self._topic == "trimmed":
            start = self._chance.randint(kept, stable + 1)  # also into the transaction
            self._kept = {offset: value for offset, value in self._kept.items() if offset >= start}
            await mq.topics.trim(self._topic, {0: start})

    async def _read(self, mq: Corgi, kind: str, stable: int) -> None:
        scenario = self._scenario
        first = self._chance.randint(0, stable)
        group = f"{self._topic}-{next(self._numbers)}"
        awaited = max(self._kept, default=-1)
        reading = Reading(mq, scenario.cluster, self._topic, first, stable, awaited, tuple(self._keys), group)
        self._check(kind, first, await read(kind, reading))
        scenario.cluster.count("reads_beside_transactions")
        scenario.context.history.other_operations += 1

    def _check(self, kind: str, first: int, found: Found) -> None:
        context = self._scenario.context
        reader = f"a {kind} of {self._topic} from offset {first}"
        expected = [(offset, value) for offset, value in self._kept.items() if offset >= first]
        if context.tally.fails("gap-skipped", [one for one in found if one[0] in self._kept] != expected):
            context.violate("gap-skipped", f"{reader} has {found}, and not all of {expected}")
        if context.tally.fails("gap-uncommitted", any(value in self._hidden for _, value in found)):
            context.violate("gap-uncommitted", f"{reader} has {found}, of which {self._hidden} are not committed")
