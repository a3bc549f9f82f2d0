"""The focus on object storage: the topics of the general workloads move to a store that is slow, full or failing.

The store may also be empty, and a failed request may take effect later.

Every object that an index refers to exists (``object-missing``), and in the end no other does (``object-orphaned``).
"""

import asyncio
import contextlib
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from random import Random
from typing import ClassVar, override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.client.consume.api import ConsumerApi
from corgi.core.state.machine import Machine
from corgi.core.state.partitions.blocks import objects_in
from corgi.lab.sim.clients.machines import Machine as Client
from corgi.lab.sim.clients.retrying import until_done
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.object_store import LATE_S, LOCATION, Bucket, Contents

LIMITS = ((0, 0), (0, 0), (500, -1), (-1, 1_500), (-1, -1))  # local size and age
OWN_TOPIC = "tiered"  # in case the workloads have no topic that gets objects
ALTER_S = 0.4
STORE_FAULT_S = 0.7
SWEEP_S = 8.0  # stands for the hour between sweeps


class Objects(Scenario):
    """The checks of the general workloads show that readers notice nothing. This one checks the store's contents."""

    workloads: ClassVar[Mapping[str, object]] = {
        "background": True, "transactions": None, "queues": None, "backups": None, "groups": None,
    }  # fmt: skip
    faults_s = 9.0
    calm_s = 3.0
    paces_s = (0.8, 2.0)
    settle_s = 80.0  # an abandoned backup keeps objects for a minute
    required = ("objects_committed",)
    checks: ClassVar[tuple[str, ...]] = ("object-missing", "object-orphaned")

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(drawn, object_bytes=chance.choice((1_000, 4_000)))

    @override
    def start(self) -> None:
        self.watch_store()
        self.spawn("operator", self._alter_topics)

    def watch_store(self) -> None:
        """Start the faults of the stores, and the checks of their contents."""
        self.referenced: dict[GroupId, set[Slot]] = {}
        self._applied: dict[GroupId, Slot] = {}
        self._locations: dict[GroupId, str] = {}
        self._sweep_at = self.faults_s + self.calm_s + LATE_S
        self.cluster.on_apply.append(self._check_references)
        self.world.after(1.0, self._disturb_stores)

    @override
    def heal(self) -> None:
        for bucket in self.cluster.buckets.values():
            bucket.heal()

    @override
    def unfinished(self) -> list[str]:
        """Wait until no Paxos group has orphans in its store."""
        if self.world.now >= self._sweep_at:
            self._sweep_at = self.world.now + SWEEP_S
            for process in filter(None, map(self.cluster.process_of, self.cluster.members)):
                for steward in process.node.services.object_storage.stewards:
                    steward.sweep_at = 0.0
        orphans = []
        for group in self._applied:
            stored = self._stored(group)
            self.tally.judge("object-orphaned", len(stored))
            orphans += [name for slot, name in stored.items() if slot not in self.referenced[group]]
        idle = [] if self.cluster.coverage["objects_committed"] else ["nothing was uploaded"]
        return super().unfinished() + idle + [f"object-orphaned: {name}" for name in orphans]

    @override
    def needs_dates(self) -> bool:
        """An orphan is deleted by its age, and batches are uploaded by theirs."""
        return bool(self.unfinished())

    @override
    def verify(self) -> None:
        for group in self.referenced:
            self._check_present(group)

    def committed(self, group: GroupId, slots: set[Slot]) -> None:
        """Check objects that have just entered an index."""

    def disturb(self, bucket: Bucket) -> float:
        """Draw the next fault of a healed store, and return its mean duration."""
        match self.chance.randrange(9):
            case 0:
                bucket.latency_s = 0.5
            case 1:
                bucket.full = True
            case 2:
                bucket.failing, bucket.unsure = self.chance.choice((0.3, 1.0)), self.chance.choice((0.0, 0.5))
            case 3:
                bucket.mounted = {node: Contents(bucket.now_ms) for node in self.cluster.members}
        return STORE_FAULT_S

    async def _alter_topics(self, client: Client) -> None:
        """Give the topics a small local retention, and sometimes take it away. Some topics refuse it."""
        mq = ConsumerApi(client.shell)
        topics = mq.topics
        await until_done(partial(topics.create, OWN_TOPIC, partitions=1, exist_ok=True, local_retention_ms=0))
        while self.context.producing:
            with contextlib.suppress(CorgiError):
                for topic in await topics.list():
                    if topic.name == OWN_TOPIC:
                        await mq.publish(OWN_TOPIC, bytes(500))
                    elif "local_retention_bytes" not in topic.config or self.chance.random() < 0.1:
                        size, age_ms = self.chance.choice(LIMITS)
                        with contextlib.suppress(CorgiError):
                            await topics.alter(topic.name, local_retention_bytes=size, local_retention_ms=age_ms)
            await asyncio.sleep(ALTER_S)

    def _disturb_stores(self) -> None:
        if not self.faults.healed:
            self.heal()
            mean_s = self.disturb(self.chance.choice(list(self.cluster.buckets.values())))
            self.world.after(mean_s * (0.5 + self.chance.random()), self._disturb_stores)

    def _check_references(self, machine: Machine, slot: Slot, _value: Buffer) -> None:
        """Look at each state on the first replica that reaches it."""
        group = machine.group
        if slot <= self._applied.get(group, 0):
            return
        self._applied[group] = slot
        parts = [part for log in machine.partitions.values() if log.remote_bytes for part in log.stored_ranges()]
        before = self.referenced.get(group, set()), self._locations.get(group)
        self.referenced[group] = {number for part in parts for number, _ in objects_in(part)}
        self._locations[group] = machine.store.ownership.location or LOCATION
        if (self.referenced[group], self._locations[group]) != before:
            new = self.referenced[group] - before[0]
            self.cluster.count("objects_committed", len(new))
            self.committed(group, new)
            self._check_present(group)

    def _stored(self, group: GroupId) -> dict[Slot, str]:
        numbered = self.cluster.bucket_at(self._locations[group]).numbered()
        return {slot: name for (one, slot), name in numbered.items() if one == group}

    def _check_present(self, group: GroupId) -> None:
        missing = [f"{slot:x}" for slot in sorted(self.referenced[group] - self._stored(group).keys())]
        if self.tally.fails("object-missing", missing):
            self.context.violate("object-missing", f"Paxos group {group} refers to the absent objects {missing}")
