"""The focus on overload: publishers offer more than the links or the disks can take, for the whole run.

24 publishers fill all links or all disks for the whole run. In some runs, a follower restarts meanwhile. It has no
other faults.

Links carry at most 1.2 times the stored bytes (``overload-copies``). A small write takes at most 2 s
(``overload-latency``), and no node takes over from a leader (``overload-takeover``).
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Slot
from corgi.base.limits import KIB
from corgi.client.consume.api import ConsumerApi
from corgi.client.publish.transaction_api import TransactionApi
from corgi.core.state.machine import Machine as StateMachine
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import until_done
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.network import NetworkOptions

BULK = "import"
SMALL = "orders"
GROUPS = 2
PUBLISHERS = 24
MESSAGES_IN_FLIGHT = 8  # of each publisher
VALUE_BYTES = 2 * KIB
BYTES_PER_S = (120_000, 250_000)
LOAD_FROM_S = 1.5
LATENCY_MAX_S = 2.0
CARRIED_RATIO_MAX = 1.2
RESTART_SHARE = 0.4  # of the runs stop a follower for a while
DOWN_S = 1.5


class _Client(ConsumerApi, TransactionApi):
    """The parts of the SDK that need no endpoint."""


class Overload(Scenario):
    """All links or all disks are slow. In some runs, a follower restarts and has to catch up meanwhile."""

    fault_kinds = ()
    mixes_faults = False  # a lost connection or ballot does need second copies
    faults_s = 6.0
    settle_s = 30.0
    required = ("overload_small_writes",)
    checks = ("overload-copies", "overload-latency", "overload-takeover")

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        usual = ClusterOptions(groups=GROUPS, clock_skew=False, flight_bytes_max=256 * KIB, value_bytes_max=32 * KIB)
        if chance.random() < 1 / 3:
            return replace(usual, disk_bytes_per_s=2 * chance.choice(BYTES_PER_S))
        delay_s = chance.choice((0.001, 0.02))
        return replace(usual, network=NetworkOptions(delay_min=delay_s, bytes_per_s=chance.choice(BYTES_PER_S)))

    @override
    def start(self) -> None:
        self._sizes: dict[tuple[int, Slot], int] = {}
        self._longest_s = 0.0
        self._leaders: set[tuple[int, int]] = set()  # the Paxos groups and ballots under load
        self.faults.injected += 1
        self.faults.observer.disturbed()
        self.cluster.on_apply.append(self._applied)
        self.spawn("orders", self._publish_small)
        if self.chance.random() < RESTART_SHARE:
            self.world.at(LOAD_FROM_S + 1.0, self._restart_follower)

    def _applied(self, machine: StateMachine, slot: Slot, value: Buffer) -> None:
        self._sizes[machine.group, slot] = len(value)
        if len(value) > VALUE_BYTES:
            self._leaders.add((machine.group, machine.leader_ballot))

    def _restart_follower(self) -> None:
        for node in self.cluster.members:
            process = self.cluster.process_of(node)
            if process is not None and not any(group.replica.leading for group in process.node.groups):
                self.cluster.kill(node)
                self.world.after(DOWN_S, self.cluster.start, node)
                return

    @property
    def _is_loaded(self) -> bool:
        return self.world.now < self.faults_s

    async def _publish_small(self, machine: Machine) -> None:
        mq = _Client(machine.shell)
        await until_done(lambda: mq.topics.create(BULK, partitions=GROUPS, exist_ok=True))
        await until_done(lambda: mq.topics.create(SMALL, partitions=GROUPS, exist_ok=True))
        await asyncio.sleep(LOAD_FROM_S - self.world.now)
        for number in range(PUBLISHERS):
            self.spawn(f"import-{number}", self._publish_bulk)
        while self._is_loaded:
            began_at = self.world.now
            await until_done(lambda: mq.publish(SMALL, b"order", partition=self.chance.randrange(GROUPS), timestamp=0))
            self._longest_s = max(self._longest_s, self.world.now - began_at)
            self.cluster.count("overload_small_writes")
            await asyncio.sleep(0.1)

    async def _publish_bulk(self, machine: Machine) -> None:
        mq = _Client(machine.shell)

        async def publish(partition: int) -> None:
            while self._is_loaded:
                with suppress(CorgiError):
                    await mq.publish(BULK, bytes(VALUE_BYTES), partition=partition, timestamp=0)

        await asyncio.gather(*[publish(number % GROUPS) for number in range(MESSAGES_IN_FLIGHT)])

    @override
    def verify(self) -> None:
        needed = (len(self.cluster.members) - 1) * sum(self._sizes.values())
        carried = self.cluster.network.delivered_bytes
        self._check(
            "overload-copies", carried > CARRIED_RATIO_MAX * needed, f"links carried {carried} of {needed} bytes"
        )
        self._check("overload-latency", self._longest_s > LATENCY_MAX_S, f"a small write took {self._longest_s:.2f} s")
        processes = filter(None, map(self.cluster.process_of, self.cluster.members))
        returned = sum([process.node.counters.get("sent_home", 0) for process in processes])  # to a preferred leader
        is_taken_over = len(self._leaders) > GROUPS + returned
        self._check("overload-takeover", is_taken_over, f"the ballots were {sorted(self._leaders)}")

    def _check(self, name: str, broken: bool, text: str) -> None:
        if self.tally.fails(name, broken):
            self.context.violate(name, text)
