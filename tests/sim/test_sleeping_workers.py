"""Workers that hold nothing are almost silent, yet get their jobs promptly and never start one without a lease."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from corgi.client.consume.api import ConsumerApi
from corgi.client.core.queue_workers import ALIGN_S
from corgi.lab.history.model import History
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.sessions import Connections
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.world import World

pytestmark = pytest.mark.long

SESSION_S = 3.0
ASLEEP_S = SESSION_S  # after its last job


def fail(name: str, text: str) -> None:
    raise AssertionError(f"{name}: {text}")


class Fleet:
    def __init__(self) -> None:
        self.world = World(1)
        self.cluster = Cluster(self.world, ClusterOptions(groups=1, clock_skew=False))
        self.context = RunContext(self.world, Connections(self.cluster), self.cluster.members, History(), fail)
        self.machines: list[Machine] = []
        self.requests: Counter[str] = Counter()
        self.runs: list[tuple[str, bytes, int, float]] = []  # worker, job, attempt and time
        self.cluster.start_all()
        self.wait(1.0)
        self.spawn("operator", lambda machine: ConsumerApi(machine.shell).topics.create("jobs", queues=True))
        self.wait(0.5)

    def spawn(self, name: str, program: Any) -> Machine:
        self.machines.append(Machine(self.context, name, program, lambda _: None))
        return self.machines[-1]

    def wait(self, seconds: float) -> None:
        self.world.run(self.world.now + seconds)

    def worker(self, name: str, job_s: float = 0.0) -> Machine:
        async def handle(message: Any) -> None:
            self.runs.append((name, message.value, message.attempt, self.world.now))
            await asyncio.sleep(job_s)

        def program(machine: Machine) -> Any:
            return ConsumerApi(machine.shell).run(handle, "jobs", group="app", session_timeout=f"{SESSION_S}s")

        machine = self.spawn(name, program)
        machine.asked = lambda message: self.requests.update([type(message).__name__])
        self.wait(0.2)
        return machine

    def publish(self, job: bytes) -> float:
        self.spawn(f"publisher {job!r}", lambda machine: ConsumerApi(machine.shell).publish("jobs", job, key=job))
        return self.world.now

    def leader(self) -> Any:
        processes = filter(None, map(self.cluster.process_of, self.cluster.members))
        return next(process for process in processes if process.node.groups[0].replica.leading)

    def attached(self) -> float:
        return self.leader().node.services.queues.gauges()["queue_workers"]


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    fleet = Fleet()
    yield fleet
    for machine in fleet.machines:
        machine.wind_up()


def test_an_idle_worker_is_almost_silent_and_writes_nothing(fleet: Fleet) -> None:
    fleet.worker("a")
    fleet.wait(ASLEEP_S)
    fleet.requests.clear()
    slot = fleet.leader().node.groups[0].replica.prefix
    fleet.wait(10 * SESSION_S)
    assert fleet.requests == {"StillWorking": 5, "Ping": 2}
    assert fleet.leader().node.groups[0].replica.prefix == slot
    assert fleet.attached() == 1


def test_heartbeats_of_a_busy_worker_write_nothing(fleet: Fleet) -> None:
    fleet.worker("a", job_s=100 * SESSION_S)
    fleet.publish(b"long")
    fleet.wait(SESSION_S)
    node = fleet.leader().node
    slot, questions = node.groups[0].replica.prefix, node.counters["read_questions"]
    fleet.wait(5 * SESSION_S)
    assert node.counters["read_questions"] > questions
    assert (node.groups[0].replica.prefix, len(fleet.runs)) == (slot, 1)


@pytest.mark.extended
def test_a_hundred_idle_workers_write_nothing(fleet: Fleet) -> None:
    for number in range(100):
        fleet.worker(f"worker {number}")
    slot = fleet.leader().node.groups[0].replica.prefix
    fleet.wait(5 * SESSION_S)
    assert (fleet.leader().node.groups[0].replica.prefix, fleet.attached()) == (slot, 100)


def test_the_heartbeats_of_sleeping_workers_coincide(fleet: Fleet) -> None:
    machines, times = [fleet.worker(name) for name in "abcd"], []
    fleet.wait(ASLEEP_S)
    for machine in machines:
        machine.asked = lambda _, wall=machine.shell.wall: times.append(wall() / ALIGN_S)
    fleet.wait(4 * SESSION_S)
    assert len(times) == 8
    assert times == pytest.approx([round(time) for time in times], abs=0.02)


def test_a_sleeping_worker_starts_a_job_promptly(fleet: Fleet) -> None:
    fleet.worker("a")
    for number in range(3):
        fleet.wait(2 * ASLEEP_S)
        fleet.requests.clear()
        published_at = fleet.publish(b"%d" % number)
        fleet.wait(0.1)
        assert [run[:3] for run in fleet.runs[number:]] == [("a", b"%d" % number, 1)]
        assert fleet.runs[-1][3] - published_at < 0.1
        assert fleet.requests == {"StillWorking": 1, "SettleMessages": 1}


def test_a_long_job_keeps_its_worker_awake(fleet: Fleet) -> None:
    fleet.worker("a", job_s=4 * SESSION_S)
    fleet.worker("b")
    fleet.wait(ASLEEP_S)
    fleet.publish(b"long")
    fleet.wait(6 * SESSION_S)
    assert [run[:3] for run in fleet.runs] == [("a", b"long", 1)]


def test_a_vanished_sleeper_delays_a_job_by_one_session(fleet: Fleet) -> None:
    vanishing = fleet.worker("a")
    fleet.worker("b")
    fleet.wait(ASLEEP_S)
    vanishing.kill(silently=True)
    fleet.wait(2 * SESSION_S)
    published_at = fleet.publish(b"job")
    fleet.wait(2 * SESSION_S)
    assert [run[:3] for run in fleet.runs] == [("b", b"job", 1)]
    assert SESSION_S <= fleet.runs[0][3] - published_at < SESSION_S + 0.5


def test_a_vanished_sleeper_expires_without_a_job(fleet: Fleet) -> None:
    vanishing = fleet.worker("a")
    fleet.wait(ASLEEP_S)
    vanishing.kill(silently=True)
    fleet.wait(6 * SESSION_S)
    assert fleet.attached() == 0


def test_a_stalled_sleeper_does_not_start_a_job_that_has_moved_on(fleet: Fleet) -> None:
    stalling = fleet.worker("a")
    fleet.worker("b")
    fleet.wait(ASLEEP_S)
    stalling.loop.stand_still(2 * SESSION_S)
    fleet.publish(b"job")
    fleet.wait(3 * SESSION_S)
    assert [run[:3] for run in fleet.runs] == [("b", b"job", 1)]
    assert fleet.attached() == 2


@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_sleepers_follow_a_failover_at_once(fleet: Fleet, fault: str) -> None:
    fleet.worker("a")
    fleet.worker("b")
    fleet.wait(ASLEEP_S)
    getattr(fleet.cluster, fault)(fleet.leader().id)
    fleet.wait(1.0)
    published_at = fleet.publish(b"job")
    fleet.wait(2.0)
    assert [run[1:3] for run in fleet.runs] == [(b"job", 1)]
    assert fleet.runs[0][3] - published_at < 1.0
