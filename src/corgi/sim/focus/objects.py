"""The focus on object storage: the topics of the general workloads move to a store that is slow, full or failing."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from random import Random

from corgi.base.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.client.consume.api import ConsumerApi
from corgi.sim.clients.machines import Machine as Client
from corgi.sim.cluster import ClusterOptions
from corgi.sim.focus.scenario import Scenario
from corgi.sim.object_store import LATE_S, Bucket
from corgi.state.blocks import objects_in
from corgi.state.machine import Machine

LIMITS = ((0, 0), (0, 0), (500, -1), (-1, 1_500), (-1, -1))  # local size and age
ALTER_S = 0.4
STORE_FAULT_S = 0.7
SWEEP_S = 8.0  # stands for the hour between sweeps


class Objects(Scenario):
    """The checks of the general workloads show that readers notice nothing. This one checks the store's contents."""

    workloads = {"background": True, "transactions": None, "queues": None, "backups": None, "groups": None}  # noqa: RUF012
    faults_s = 9.0
    calm_s = 3.0
    paces_s = (0.8, 2.0)
    settle_s = 80.0  # an abandoned backup keeps objects for a minute
    required = ("objects_committed",)
    checks = ("object-missing", "object-orphaned")

    @classmethod
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(drawn, object_bytes=chance.choice((1_000, 4_000)))

    def start(self) -> None:
        assert self.cluster.bucket is not None
        self._bucket: Bucket = self.cluster.bucket
        self._applied: dict[GroupId, Slot] = {}
        self._referenced: dict[GroupId, set[Slot]] = {}
        self._sweep_at = self.faults_s + self.calm_s + LATE_S
        self.cluster.on_apply.append(self._check_references)
        self.world.after(1.0, self._disturb_store)
        self.spawn("operator", self._alter_topics)

    def heal(self) -> None:
        self._bucket.heal()

    def unfinished(self) -> list[str]:
        """Wait until the store has no orphans."""
        if self.world.now >= self._sweep_at:
            self._sweep_at = self.world.now + SWEEP_S
            for process in filter(None, map(self.cluster.process_of, self.cluster.members)):
                for group in process.node.groups:
                    process.node.services.offloading.leader_changed(group)
        stored = self._bucket.numbered()
        self.tally.judge("object-orphaned", len(stored))
        orphans = [name for (group, slot), name in stored.items() if slot not in self._referenced.get(group, ())]
        idle = [] if self.cluster.coverage["objects_committed"] else ["nothing was uploaded"]
        return super().unfinished() + idle + [f"object-orphaned: {name}" for name in orphans]

    def verify(self) -> None:
        for group in self._referenced:
            self._check_present(group)

    async def _alter_topics(self, client: Client) -> None:
        """Give the topics a small local retention, and sometimes take it away. Some topics refuse it."""
        topics = ConsumerApi(client.shell).topics
        while self.context.producing:
            with contextlib.suppress(CorgiError):
                for topic in await topics.list():
                    if "local_retention_bytes" not in topic.config or self.chance.random() < 0.1:
                        size, age_ms = self.chance.choice(LIMITS)
                        with contextlib.suppress(CorgiError):
                            await topics.alter(topic.name, local_retention_bytes=size, local_retention_ms=age_ms)
            await asyncio.sleep(ALTER_S)

    def _disturb_store(self) -> None:
        if self.faults.healed:
            return
        bucket = self._bucket
        bucket.heal()
        match self.chance.randrange(8):
            case 0:
                bucket.latency_s = 0.5
            case 1:
                bucket.full = True
            case 2:
                bucket.failing, bucket.unsure = self.chance.choice((0.3, 1.0)), self.chance.choice((0.0, 0.5))
        self.world.after(STORE_FAULT_S * (0.5 + self.chance.random()), self._disturb_store)

    def _check_references(self, machine: Machine, slot: Slot, _value: Buffer) -> None:
        """Look at each state on the first replica that reaches it."""
        group = machine.group
        if slot > self._applied.get(group, 0):
            self._applied[group] = slot
            parts = [part for log in machine.partitions.values() if log.remote_bytes for part in log.held()]
            before = self._referenced.get(group, set())
            self._referenced[group] = {number for part in parts for number, _ in objects_in(part)}
            if self._referenced[group] != before:
                self.cluster.count("objects_committed", len(self._referenced[group] - before))
                self._check_present(group)

    def _check_present(self, group: GroupId) -> None:
        stored = self._bucket.numbered()
        missing = [f"{slot:x}" for slot in sorted(self._referenced[group]) if (group, slot) not in stored]
        if self.tally.fails("object-missing", missing):
            self.context.violate("object-missing", f"Paxos group {group} refers to the deleted objects {missing}")
