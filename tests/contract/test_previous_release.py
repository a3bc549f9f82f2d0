"""The wheel of the previous release beside today's code: its SDK, its gateway, its nodes and its mirror."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from contract_drivers import DRIVERS
from contract_fleet import Fleet
from contract_scenarios import leader_killed, sigterm

import corgi
from server.release_sources import RELEASES, wheel_of
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.integration("git-history")]

COMMIT, _ = list(RELEASES.values())[-1]
WORKERS = ("run", "receiver", "http", "websocket")
CORGI = (sys.executable, "-m", "corgi")
PATIENT = dict.fromkeys(("connect_timeout", "request_timeout", "publish_timeout"), PATIENCE_S)
JOBS = [b"finished", b"waiting"]

Environment = Mapping[str, str]


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return wheel_of(COMMIT, tmp_path_factory.mktemp("previous"))


def test_previous_sdk_and_gateway_keep_the_contract(previous: Path, tmp_path: Path) -> None:
    with Fleet.running(tmp_path, [driver for driver in DRIVERS if driver.name in WORKERS], previous) as fleet:
        late = run(fleet.environment, sys.executable, "-m", "contract_late")
        assert Path(late.strip()).is_relative_to(previous)
        for topic, group in {"late-sdk": "workers", "late-sqs": "sqs"}.items():
            stats = fleet.ask(lambda mq, topic=topic, group=group: mq.queues.stats(topic, group=group))
            assert (stats.ready, stats.running, stats.retrying) == (0, 0, 0), f"{topic} keeps its job"
        for scenario in (leader_killed, sigterm):
            failures = fleet.play(scenario)
            assert not failures, "\n\n".join(f"=== {name}\n{report}" for name, report in failures.items())


@pytest.mark.parametrize(
    ("source", "target", "commands"),
    [("previous", "today", "today"), ("previous", "today", "previous"), ("today", "previous", "today")],
)
def test_mirror_and_promotion_between_releases(
    previous: Path, tmp_path: Path, source: str, target: str, commands: str
) -> None:
    releases = {"today": os.environ, "previous": os.environ | {"PYTHONPATH": str(previous)}}
    with ExitStack() as stack:
        primary_address = stack.enter_context(node(releases[source], tmp_path / "primary"))
        standby_address = stack.enter_context(node(releases[target], tmp_path / "standby"))
        primary = stack.enter_context(corgi.connect_sync(primary_address, **PATIENT))
        standby = stack.enter_context(corgi.connect_sync(standby_address, **PATIENT))
        for mq in (primary, standby):
            mq.raise_level()
        fill(primary)

        flags = ("--from", f"corgi://{primary_address}", "--cluster", standby_address)
        mirror = stack.enter_context(started(releases[commands], "mirror", "run", *flags))
        eventually_sync(lambda: [topic.protected for topic in standby.mirrors()] == [True, True], standby.mirrors)
        run(releases[commands], *CORGI, "mirror", "status", "--cluster", standby_address)
        run(releases[commands], *CORGI, "mirror", "promote", "--quiet-for", "100ms", "--timeout", "60s", *flags)
        assert mirror.wait(PATIENCE_S) == 0

        assert [message.value for message in standby.replay("jobs")] == JOBS
        assert standby.groups.describe("readers").lag == 1
        [job] = standby.leases.receive("jobs", group="workers", limit=2, wait=PATIENCE_S)
        assert job.message.value == b"waiting"
        assert standby.publish("events", b"third").offset == 2


def fill(mq: corgi.sync.Corgi) -> None:
    """Store two jobs and two events, and finish the first of each."""
    mq.topics.create("jobs", partitions=1, queues=True, keyless=True)
    mq.publish("jobs", JOBS[0])
    [job] = mq.leases.receive("jobs", group="workers", lease="1h", wait=PATIENCE_S)
    assert mq.leases.settle("jobs", [corgi.Verdict(job.receipt, "ack")]) == [None]
    mq.publish("jobs", JOBS[1])
    mq.topics.create("events", partitions=1)
    for value in (b"first", b"second"):
        mq.publish("events", value)
    with mq.subscribe("events", group="readers", start="earliest") as messages:
        next(messages).ack()


def run(environment: Environment, *words: str) -> str:
    done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@contextmanager
def started(environment: Environment, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([*CORGI, *words], env=environment, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def node(environment: Environment, folder: Path) -> Iterator[str]:
    """Run a new cluster of one node, and yield its address."""
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{reserved.getsockname()[1]}"
        flags = ("--node", "1", "--data", str(folder), "--listen", address, "--groups", "1", "--output", "json")
        with started(environment, "server", "--bootstrap", "--log-level", "warning", *flags) as process:
            assert process.stdout.readline(), "the node did not start"
            yield address
