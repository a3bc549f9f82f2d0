"""The focus on an unreliable object store: empty, stale, hung, forbidden, or taken by a clone.

Meanwhile nodes join, Paxos groups are added, replicas move, and the objects may move to another store.

The store is empty or stale on some nodes, or hangs or forbids one object, while a node joins, Paxos groups are added
and replicas move. Then a clone takes the store until the operator takes it back, or the objects move to another store.

The checks of ``objects``. No reader hears of a loss (``object-called-lost``) or gets a gap (``object-misread``).
Nothing is committed or deleted while the clone owns the store (``object-of-another``), and a new process deletes only
its own uploads (``object-hold``).
"""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from random import Random
from typing import ClassVar, override

from corgi.base.batches.objects import FIRST_OWNED_SERIAL, name_of, object_slot, slot_in
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, LeaderEpoch, NodeId, Slot
from corgi.broker.objects.evidence import Record
from corgi.client.admin.nodes import Nodes
from corgi.client.admin.object_store import change_store, describe_store
from corgi.client.consume.api import ConsumerApi
from corgi.client.tasks import start_task
from corgi.client.transport.fetching import FetchTarget, fetch
from corgi.client.transport.requests import route_of
from corgi.lab.sim.clients.machines import Machine as Client
from corgi.lab.sim.clients.retrying import attempt, until_done
from corgi.lab.sim.cluster import ClusterOptions, address_of
from corgi.lab.sim.focus.objects import Objects
from corgi.lab.sim.object_store import LOCATION, Bucket, Contents, Requester
from corgi.wire.node_messages import JoinCluster
from corgi.wire.store_messages import ChangeStore, StoreAction

HOLD_S = 3.0
MESSAGE_BYTES = 300
RETENTION_BYTES = 12_000
PACE_S = 0.05
FAULT_S = 1.5
CLONE_S = 4.0  # until the operator takes the store back
NODES = 4
GROUPS = 4
OTHER_LOCATION = "/other"


class StoreFaults(Objects):
    """No read may report a loss, and the cluster may change only the objects that it provably owns."""

    workloads: ClassVar[Mapping[str, object]] = {"shrink": False}
    fault_kinds = ("kill", "power", "pause", "isolate", "hand-over")
    paces_s = (2.0, 4.0)
    faults_s = 20.0
    calm_s = 1.0
    settle_s = 100.0  # orphans are kept for twelve holds
    checks = (*Objects.checks, "object-of-another", "object-hold", "object-called-lost", "object-misread")

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(drawn, object_bytes=chance.choice((1_500, 6_000)), object_hold_s=HOLD_S)

    @override
    def start(self) -> None:
        self.cluster.sets_change = True
        self._acknowledged: dict[tuple[str, int], bytes] = {}
        self._topics: list[str] = []
        self._uploaders: dict[str, Requester] = {}
        self._cloned: dict[GroupId, set[Slot]] = {}  # what each clone needs, while it owns the store
        self._uploaded_since_clone: set[tuple[GroupId, Slot]] = set()
        for location in (LOCATION, OTHER_LOCATION):
            self.cluster.bucket_at(location).on_request = self._requested
        self.watch_store()
        self.spawn("operator", self._operate)
        self.spawn("reader", self._read_at_random)

    # -- clients ------------------------------------------------------------------------------------------------------

    async def _operate(self, client: Client) -> None:
        mq, admin = ConsumerApi(client.shell), Nodes(client.shell)
        writers = [await self._start_topic(mq, "first"), await self._start_topic(mq, "second")]
        await asyncio.sleep(3)
        await self._add_node(admin)
        await until_done(partial(admin.set_groups, GROUPS))
        writers.append(await self._start_topic(mq, "added"))
        await asyncio.sleep(3 + 4 * self.chance.random())
        if self.chance.random() < 0.5:
            await self._clone_and_take_back(client)
        else:
            change = ChangeStore(GroupId(0), StoreAction.MOVE, location=OTHER_LOCATION)
            await self._until_changed(client, change)
            self.cluster.count("store_moves")
        await asyncio.gather(*writers)
        while any(report.moving for report in (await until_done(partial(describe_store, client.shell))).values()):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.5)
        for topic in self._topics:
            offset = 0
            while offset <= max([at for name, at in self._acknowledged if name == topic], default=-1):
                offset = await self._read(client, topic, offset)

    async def _start_topic(self, mq: ConsumerApi, name: str) -> asyncio.Future[None]:
        create = partial(mq.topics.create, name, partitions=1, exist_ok=True)
        await until_done(partial(create, retention_bytes=RETENTION_BYTES, local_retention_bytes=0))
        self._topics.append(name)
        return start_task(self._write(mq, name))

    async def _write(self, mq: ConsumerApi, topic: str) -> None:
        while self.context.producing:
            value = self.chance.randbytes(MESSAGE_BYTES)
            if (receipt := await attempt(mq.publish(topic, value))) is not None:
                self._acknowledged[topic, receipt.offset] = value
                self.context.history.other_operations += 1
            await asyncio.sleep(PACE_S)

    async def _add_node(self, admin: Nodes) -> None:
        await until_done(partial(admin.set_replicas, 3))
        token = await until_done(admin.invite)
        node = NodeId(NODES)
        address, incarnation = address_of(node), self.chance.randbytes(16)
        await until_done(partial(admin.join, JoinCluster(token, incarnation, address, address, f"host-{node}")))
        self.cluster.join(node, incarnation)
        self.context.nodes = self.cluster.members

    async def _until_changed(self, client: Client, change: ChangeStore) -> None:
        while True:
            try:
                await change_store(client.shell, change)
            except CorgiError:
                await asyncio.sleep(0.5)
            else:
                return

    async def _read_at_random(self, client: Client) -> None:
        while self.context.producing:
            await asyncio.sleep(4 * PACE_S)
            if self._acknowledged:
                topic, offset = self.chance.choice(list(self._acknowledged)[-100:])
                await self._read(client, topic, offset)

    async def _read(self, client: Client, topic: str, offset: int) -> int:
        """Check the messages from an offset on, and return where to continue."""
        try:
            route = await route_of(client.shell, topic)
            target = FetchTarget(topic, route.topic, 0, int(route.groups[0]))
            piece = await fetch(client.shell, target, offset, committed=True)
        except CorgiError as error:
            if self.tally.fails("object-called-lost", error.code == "record-lost"):
                self.context.violate("object-called-lost", error.message)
            return offset + (error.code in ("offset-out-of-range", "record-lost"))
        self.tally.judge("object-called-lost")
        found = {message.offset: message.value for message in piece.messages}
        for at in range(offset, piece.onward):
            if self.tally.fails("object-misread", self._acknowledged.get((topic, at), found.get(at)) != found.get(at)):
                self.context.violate("object-misread", f"offset {at} of {topic} was skipped or changed")
        return piece.onward

    # -- faults -------------------------------------------------------------------------------------------------------

    @override
    def disturb(self, bucket: Bucket) -> float:
        node = self.chance.choice(self.cluster.members)
        names = list(bucket.numbered().values()) or ["/owner"]
        match self.chance.randrange(10):
            case 0 | 1:
                bucket.mounted[node] = Contents(bucket.now_ms)
            case 2:
                bucket.mounted = {one: Contents(bucket.now_ms) for one in self.cluster.members}
            case 3 | 4:
                bucket.mounted[node] = _outdated(bucket)
            case 5:
                bucket.hung.add(self.chance.choice([*names, "/"]))
            case 6:
                bucket.forbidden.add(self.chance.choice([*names, "/owner"]))
            case 7:
                bucket.blinking = 0.15
        return FAULT_S

    async def _clone_and_take_back(self, client: Client) -> None:
        """A copy of the cluster renews each record, and uploads an object that looks like an orphan."""
        bucket = self.cluster.bucket_at(LOCATION)
        for name in [name for name in bucket.objects if name.endswith("/owner")]:
            prefix, number, _ = name.rsplit("/", 2)
            group = GroupId(int(number))
            bucket.objects[name] = Record.of(10**6, "c" * 32).content or b""
            own = object_slot(LeaderEpoch(0), FIRST_OWNED_SERIAL)
            bucket.objects[name_of(prefix, group, own)] = b"of the clone"
            self._cloned[group] = {own, *self.referenced.get(group, ())}
        self.cluster.count("store_clones", len(self._cloned))
        await asyncio.sleep(CLONE_S)
        for group in list(self._cloned):
            del self._cloned[group]
            await self._until_changed(client, ChangeStore(group, StoreAction.TAKE_OVER))

    # -- checks -------------------------------------------------------------------------------------------------------

    def _requested(self, process: Requester, kind: str, name: str) -> None:
        if (slot := slot_in(name)) is None:
            return
        group = GroupId(int(name.split("/")[-2]))
        if kind == "put":
            self._uploaders.setdefault(name, process)
            if group in self._cloned:
                self._uploaded_since_clone.add((group, slot))
        elif kind == "delete":
            if self.tally.fails("object-of-another", slot in self._cloned.get(group, ())):
                self.context.violate("object-of-another", f"{name} is deleted, although a clone owns it")
            is_young = self.world.now < process.started_at + 0.9 * HOLD_S
            if self.tally.fails("object-hold", is_young and self._uploaders.get(name) is not process):
                self.context.violate("object-hold", f"a process that has just started deletes {name}")

    @override
    def committed(self, group: GroupId, slots: set[Slot]) -> None:
        for slot in slots:
            is_foreign = group in self._cloned and (group, slot) in self._uploaded_since_clone
            if self.tally.fails("object-of-another", is_foreign):
                self.context.violate("object-of-another", f"{slot:x} is committed, although a clone owns the store")


def _outdated(bucket: Bucket) -> Contents:
    """Return an old copy of the store, from before the latest renewal of each record and before the nodes' markers."""
    old = bucket.copy()
    for name in list(old.objects):
        if name.endswith("/owner"):
            old.objects[name] = Record.of(0, "0" * 32).content or b""
        elif "/nodes/" in name:
            del old.objects[name]
    return old
