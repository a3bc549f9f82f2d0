"""A month of new keys, clients, producers, groups and topics leaves a node's state at a fixed size.

Each day has a burst of work. The nodes are suspended in between, because a month of heartbeats would take hours.
"""

import asyncio
import gc
from array import array
from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

import pytest

from corgi.broker.node.node import Node
from corgi.broker.topics import retention
from corgi.client.admin.groups import Groups
from corgi.client.consume.api import ConsumerApi
from corgi.lab.history.model import History
from corgi.lab.sim import process
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.sessions import Connections
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.limits import shrunk
from corgi.lab.sim.world import World

pytestmark = pytest.mark.long

DAY_S = 86_400.0
MEASURED_DAYS = (*range(8, 16), 26, 27, 28, 29)
EARLY = 8  # of those days
JOBS = 6
# Tables that a month of light load would not fill.
SMALL_LIMITS = {
    ("broker.topics.retention", "SYSTEM_BYTES"): 1_024,
    ("broker.key_index.memtable", "MEMTABLE_POSTINGS"): 8,
    ("core.state.metadata.catalog", "JOURNAL_MAX"): 8,
    ("core.state.metadata.producer_names", "NAMES_MAX"): 3,
    ("core.state.partitions.blocks", "BLOCK_BATCHES"): 4,
    ("broker.queues.top", "KEPT"): 1,
    ("broker.trace.index", "SEGMENT_POSTINGS"): 8,
    ("broker.trace.index", "CURSORS_MAX"): 2,
    ("core.delivery.limits", "COLD_CACHE_VALUES"): 1,
    ("core.log.slots", "BLOCK_BITS"): 4,
    ("core.log.slots", "BLOCK_SLOTS"): 16,
    ("core.log.slots", "_MASK"): 15,
    ("core.log.slots", "_SPARSE"): 1,
}
IGNORED = {
    "Machine.apply",  # the simulator's checks replace this method
    "Timeline._slots",  # a century needs 700 marks, so their limit cannot be lowered
    "Timeline._times",
    "Snapshotter._copied",  # the votes of two segments, which some days have none of
}
RARE_COUNTERS = ("hedged_slots", "votes_copied")  # they would otherwise first appear on any day
CONTAINERS = (dict, list, set, frozenset, tuple, deque, array, bytearray)


def fail(name: str, text: str) -> None:
    raise AssertionError(f"{name}: {text}")


def sizes(node: Node) -> Counter[str]:
    """Count the items in all containers that a node owns, by the attribute that leads to them."""
    found: Counter[str] = Counter()
    seen, waiting = {id(node)}, deque([("", node)])
    while waiting:
        path, one = waiting.popleft()
        kind = type(one)
        if isinstance(one, CONTAINERS):
            if getattr(one, "maxlen", None):
                continue  # it is bounded
            found[path] += len(one)
            children = [(path, child) for child in gc.get_referents(one)]
        elif isinstance(one, FunctionType):
            children = [(path, cell) for cell in one.__closure__ or ()]
        elif kind.__module__.startswith("corgi."):
            slots = [name for base in kind.__mro__ for name in getattr(base, "__slots__", ())]
            names = [*slots, *getattr(one, "__dict__", ())]
            children = [(f"{kind.__name__}.{name}", getattr(one, name, None)) for name in names]
        else:
            children = [(path, child) for child in gc.get_referents(one)]
        for child_path, child in children:
            foreign = isinstance(child, type | ModuleType) or type(child).__module__.startswith("corgi.lab.sim")
            if id(child) not in seen and not foreign:
                seen.add(id(child))
                waiting.append((child_path, child))
    return found


async def set_up(machine: Machine) -> None:
    mq = ConsumerApi(machine.shell)
    topics = mq.topics
    await topics.create("jobs", partitions=2, queues=True, cleanup="settled", cleanup_groups=["workers"])
    await topics.create("stream", partitions=2, retention_ms=30_000)
    await topics.create("archive", partitions=1)
    await mq.publish("archive", b"once")
    async with mq.subscribe("archive", group="stopped", start="earliest") as messages:
        (await anext(aiter(messages))).ack()


async def work_for_a_day(day: int, machine: Machine) -> None:
    mq, left = ConsumerApi(machine.shell), {b"%d" % number for number in range(JOBS)}

    async def handle(stop: asyncio.Event, message: Any) -> None:
        if message.attempt == 1 and message.value == b"3":
            raise RuntimeError("once")
        left.discard(message.value)
        if not left:
            stop.set()

    async def consume(topic: str, group: str, **options: Any) -> None:
        stop = asyncio.Event()
        await mq.run(partial(handle, stop), topic, group=group, stop=stop, backoff="10ms", **options)

    for job in sorted(left):
        key = b"%d-%b" % (day, job)
        await mq.publish("jobs", job, key=key, dedup_id=key.decode(), delay="50ms" if job < b"1" else None)
    await consume("jobs", "workers")
    for topic, queues in (("stream", False), (f"replies-{day}", True), (f"events-{day}", False)):
        if topic != "stream":
            await mq.topics.create(topic, partitions=1, queues=queues)
        left.add(b"%d" % day)
        await mq.publish(topic, b"%d" % day, key="key")
        await consume(topic, f"group-{topic}-{day}", start="earliest")
        await (
            Groups(machine.shell, mq.topics).delete(f"group-{topic}-{day}")
            if topic == "stream"
            else mq.topics.delete(topic)
        )


async def end_the_day(machine: Machine) -> None:
    """Make the nodes send heartbeats often. A pause between two rare ones can cause an election, which adds state."""
    await ConsumerApi(machine.shell).publish("stream", b"last")


@pytest.fixture
def small_limits() -> Iterator[None]:
    with shrunk(SMALL_LIMITS):
        yield


@pytest.mark.usefixtures("small_limits")
@pytest.mark.extended
def test_state_stays_the_same_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "Node", lambda options, *ports: Node(replace(options, trace_bytes=1_024), *ports))
    monkeypatch.setattr(retention.system_bytes, "__defaults__", (1_024,))
    world = World(1)
    cluster = Cluster(world, ClusterOptions(groups=2, clock_skew=False, segment_bytes=64 * 1024, tail_bytes_max=8_192))
    context = RunContext(world, Connections(cluster), cluster.members, History(), fail)

    def run(name: str, program: Any, settle_s: float = 2.0) -> None:
        machine = Machine(context, name, program, lambda _: None)
        deadline = world.now + 60.0
        while machine.alive:
            assert world.now < deadline, name
            assert not cluster.findings.violations
            world.run(world.now + 0.1)
        world.run(world.now + settle_s)
        machine.wind_up()

    cluster.start_all()
    world.run(1.0)
    run("operator", set_up)
    days, nodes = [], [cluster.process_of(node).node for node in cluster.members]
    for node in nodes:
        for name in RARE_COUNTERS:
            node.counters.setdefault(name, 0)
    for day in range(30):
        run(f"client-{day}", partial(work_for_a_day, day))
        if day in MEASURED_DAYS:
            days.append(sum(map(sizes, nodes), Counter()))
        run(f"last-client-{day}", end_the_day, settle_s=0.0)
        for node in cluster.members:
            cluster.pause(node)
        world.run(world.now + DAY_S)
        for node in cluster.members:
            cluster.resume(node)
        world.run(world.now + 1.0)
    assert not cluster.findings.violations
    assert [group.machine.epoch for group in nodes[0].groups] == [1, 1], "each election adds an epoch to each log"
    assert days[0].total() > 1_000
    largest_before = {path: max(day[path] for day in days[:EARLY]) for path in days[-1]}
    smallest_after = {path: min(day[path] for day in days[EARLY:]) for path in days[-1]}
    assert {path for path, size in smallest_after.items() if size >= largest_before[path] + 3} <= IGNORED
    groups = [name for group in nodes[0].groups for name in group.machine.consumer_groups.by_name]
    assert "stopped" in groups, "a group with offsets does not expire"
    assert min(int(name.rpartition("-")[2]) for name in groups if name != "stopped") >= 27
