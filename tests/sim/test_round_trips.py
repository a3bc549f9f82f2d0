"""Round trips between distant nodes per user operation. They are counted in virtual time, so the counts are exact."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from corgi.base.ids import NodeId
from corgi.base.limits import FLIGHT_BYTES_MAX, MIB, SEGMENT_BYTES, TAIL_BYTES_MAX, VALUE_BYTES_MAX
from corgi.client.consume.group_subscription import group_subscription
from corgi.client.consume.replay import replay_pieces
from corgi.client.core.options import ClientOptions
from corgi.client.publish.atomic import AtomicBlocks
from corgi.client.publish.publishing import Publisher
from corgi.client.topics.api import Topics
from corgi.core.state.consumers.coordinators import kept_in
from corgi.lab.history.model import History
from corgi.lab.sim.clients import machines
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.sessions import Connections, SimSession
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.network import NetworkOptions
from corgi.lab.sim.world import World

pytestmark = pytest.mark.long

TRIP_S = 0.020  # round-trip time between two nodes
HERE = NodeId(1)  # the node next to the client
GROUPS = 8
SETTLED_S = 8.0  # by then each group has its preferred leader

Program = Callable[[Machine], Awaitable[None]]


def run(monkeypatch: pytest.MonkeyPatch, program: Program, *, users: int = 1) -> None:
    """Run ``program`` on clients that are located next to one of three distant nodes."""
    away_s = {HERE: 0.0}
    monkeypatch.setattr(SimSession, "_delay", lambda session: away_s.get(session.node, TRIP_S / 2))
    monkeypatch.setattr(SimSession, "buffered", lambda _: 0)  # data in transit does not fill the node's buffers
    for name in ("batch_bytes", "request_bytes", "prefetch_bytes"):  # the real defaults, not the simulator's
        monkeypatch.setattr(machines, name.upper(), getattr(ClientOptions(), name))
    world = World(1)
    links = NetworkOptions(delay_min=TRIP_S / 2, delay_mean=0.0, spike_chance=0.0)
    options = ClusterOptions(
        groups=GROUPS,
        clock_skew=False,
        network=links,
        segment_bytes=SEGMENT_BYTES,
        tail_bytes_max=TAIL_BYTES_MAX,
        value_bytes_max=VALUE_BYTES_MAX,
        flight_bytes_max=FLIGHT_BYTES_MAX,
    )
    cluster = Cluster(world, options)
    at_work: set[str] = set()

    def violate(name: str, text: str) -> None:
        raise AssertionError(f"{name}: {text}")

    def ended(machine: Machine) -> None:
        at_work.remove(machine.name)
        if not at_work:
            world.halt()

    context = RunContext(world, Connections(cluster), cluster.members, History(), violate)
    cluster.start_all()
    world.run(SETTLED_S)
    at_work |= {f"user-{number}" for number in range(users)}
    started = [Machine(context, name, program, ended) for name in sorted(at_work)]
    assert world.run(SETTLED_S + 20.0), "the program did not finish"
    for machine in started:
        machine.wind_up()


async def led_here(machine: Machine, publisher: Publisher) -> tuple[list[int], list[int]]:
    """Create the topic "t" with one partition per group. Return the locally led partitions, and the others."""
    shell = machine.shell
    await Topics(shell).create("t", partitions=GROUPS, exist_ok=True)
    await publisher.topic_known("t")
    leaders = [shell.core.routing.leaders[group] for group in shell.core.routing.topics["t"].groups]
    assert len(leaders) == GROUPS
    here = [partition for partition, leader in enumerate(leaders) if leader == HERE]
    return here, [partition for partition in range(GROUPS) if partition not in here]


async def stream(machine: Machine, publisher: Publisher, partition: int, every_s: float, count: int) -> float:
    """Publish at a steady rate, and return the mean number of round trips per message in the steady state."""
    took: list[float] = []

    async def publish() -> None:
        began = machine.world.now
        await publisher.publish("t", b"value", partition=partition)
        took.append((machine.world.now - began) / TRIP_S)

    await publisher.publish("t", b"first", partition=partition)
    tasks = []
    for _ in range(count):
        tasks.append(machine.loop.create_task(publish()))
        await asyncio.sleep(every_s)
    await asyncio.gather(*tasks)
    settled = took[count // 4 :]
    return sum(settled) / len(settled)


def test_transaction_round_trips_are_as_documented(monkeypatch: pytest.MonkeyPatch) -> None:
    first: dict[str, float] = {}
    trips: dict[str, float] = {}

    async def program(machine: Machine) -> None:
        shell = machine.shell
        blocks = AtomicBlocks(shell, Publisher(shell))
        near, away = await led_here(machine, blocks._publisher)
        leaders = [shell.core.routing.leaders[group] for group in shell.core.routing.topics["t"].groups]
        far = [partition for partition in away if leaders[partition] == leaders[away[0]]]
        farther = [partition for partition in away if partition not in far]
        ways = {
            "one": near[:1],
            "near": near[:2],
            "both": [near[0], far[0]],
            "far": far[:2],
            "apart": [far[0], farther[0]],
            "all": list(range(GROUPS)),
        }
        for name, places in ways.items():
            for _ in range(3):  # the first iteration initializes the producer, the others reuse it
                began = machine.world.now
                async with blocks.block("", "10s") as block:
                    for partition in places:
                        block.publish("t", b"value", partition=partition)
                trips[name] = (machine.world.now - began) / TRIP_S
                first.setdefault(name, trips[name])

    run(monkeypatch, program)
    assert {name: round(count) for name, count in trips.items()} == {
        "one": 1, "near": 2, "both": 4, "far": 3, "apart": 4, "all": 4,
    }  # fmt: skip
    assert max(first.values()) < 6.5


def test_steady_stream_is_pipelined(monkeypatch: pytest.MonkeyPatch) -> None:
    trips: dict[str, float] = {}

    async def program(machine: Machine) -> None:
        publisher = Publisher(machine.shell)
        near, far = await led_here(machine, publisher)
        trips["near"] = await stream(machine, publisher, near[0], 0.002, 200)
        trips["far"] = await stream(machine, publisher, far[0], 0.002, 200)

    run(monkeypatch, program)
    assert trips["near"] < 1.2  # 1 round trip for the votes
    assert trips["far"] < 2.4  # 1 round trip to the leader and 1 for the votes


def test_writes_of_many_clients_are_pipelined(monkeypatch: pytest.MonkeyPatch) -> None:
    trips: list[float] = []

    async def program(machine: Machine) -> None:
        publisher = Publisher(machine.shell)
        near, _ = await led_here(machine, publisher)
        await asyncio.sleep(0.5 + machine.chance.random() * 0.010)
        trips.append(await stream(machine, publisher, near[0], 0.010, 40))

    run(monkeypatch, program, users=12)
    assert sum(trips) / len(trips) < 1.1


def test_bulk_publish_saturates_the_link(monkeypatch: pytest.MonkeyPatch) -> None:
    megabytes = 12
    a_trip: dict[str, float] = {}

    async def program(machine: Machine) -> None:
        publisher = Publisher(machine.shell)
        near, far = await led_here(machine, publisher)
        for name, partition in (("near", near[0]), ("far", far[0])):
            for _ in range(2):  # the links learn their rate from the first burst, and keep it through a pause
                await asyncio.sleep(1.0)
                began = machine.world.now
                for _ in range(megabytes * 64):
                    publisher.publish_nowait("t", bytes(MIB // 64), partition=partition)
                await publisher.flush()
            a_trip[name] = megabytes / ((machine.world.now - began) / TRIP_S)

    run(monkeypatch, program)
    assert a_trip["near"] > 1.0  # MiB; five batches of 256 KiB are in flight
    assert a_trip["far"] > 0.5


def test_a_long_backlog_takes_few_round_trips(monkeypatch: pytest.MonkeyPatch) -> None:
    megabytes = 12
    trips: list[float] = []

    async def program(machine: Machine) -> None:
        publisher = Publisher(machine.shell)
        _, far = await led_here(machine, publisher)
        for _ in range(megabytes * 64):
            publisher.publish_nowait("t", bytes(MIB // 64), partition=far[0])
        await publisher.flush()
        began = machine.world.now
        count = 0
        async for piece in replay_pieces(machine.shell, Topics(machine.shell), "t", "earliest", "latest", None, True):
            count += len(piece)
        assert count == megabytes * 64
        trips.append((machine.world.now - began) / TRIP_S)

    run(monkeypatch, program)
    assert trips[0] < 7


def test_joining_a_group_takes_few_round_trips(monkeypatch: pytest.MonkeyPatch) -> None:
    trips: dict[str, float] = {}
    opened = []  # kept open until the event loop ends

    async def program(machine: Machine) -> None:
        shell = machine.shell
        publisher = Publisher(shell)
        await led_here(machine, publisher)
        for partition in range(GROUPS):
            await publisher.publish("t", b"value", partition=partition)
        for place in ("near", "far"):
            names = [
                name
                for name in map(str, range(100))
                if (shell.core.routing.leaders[kept_in(name, GROUPS)] == HERE) == (place == "near")
            ]
            coordinated = kept_in(names[0], GROUPS)
            another = next(name for name in names[1:] if kept_in(name, GROUPS) == coordinated)
            for what, name in {"first": names[0], "another": another}.items():
                began = machine.world.now
                messages = group_subscription(shell, "t", name, None, start="earliest")
                opened.append(messages)
                async with messages, await anext(messages):
                    trips[f"{what}, {place}"] = (machine.world.now - began) / TRIP_S

    run(monkeypatch, program)
    assert trips["first, near"] < 5.5  # includes 2 for the coordinator to record its term, and 2 to load the owners
    assert trips["another, near"] < 1.5  # writes the group record and acquires the locally led partitions
    assert trips["first, far"] < 7.5
    assert trips["another, far"] < 3.5  # plus 1 to the coordinator and 1 to the partition leaders
