"""The comparison with other brokers, tested without running them.

Covers its warm-up and schedule, its results file, its tables, and the error for a missing program.
"""

import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from benchmarks.brokers import comparison, results, turns, warm_up
from benchmarks.brokers.cluster import Cluster, Way
from benchmarks.brokers.packages import Packages
from benchmarks.brokers.report import BEGIN, END, aligned, ratio, shown, with_block
from benchmarks.brokers.servers.kafka import Kafka
from benchmarks.brokers.servers.nats import Nats
from benchmarks.brokers.servers.rabbitmq import RabbitMQ
from benchmarks.brokers.servers.redis import Redis
from benchmarks.peers import PAGE, PEERS, RESULTS, load, names_of, write

PUBLISH = "Publish rate, 1 KiB (messages/s)"
MACHINE = {"processor": "P", "cores": 2, "memory_gb": 8, "system": "Linux 6", "python": "3.11", "file_system": "ext4"}


def client(rounds: dict[str, Any], *, settled: bool = True, variant: bool = False) -> dict[str, Any]:
    cold = {"published_1024": 7.0, "compiling": 0.4}
    return {
        "version": "1.0",
        "library": "its client",
        "acknowledged": "in memory",
        "settings": ["acks=all"],
        "variant": variant,
        "rounds": rounds,
        "warm_ups": {"throughput": {"rounds": [cold], "settled": settled}} if "published_1024" in rounds else {},
    }


def run(day: int, ours: float, *, settled: bool = True) -> dict[str, Any]:
    """Return a run in which Kafka publishes 100 messages a second."""
    kafka = {"published_1024": [100, 100], "throughput.neighbour": [0.05, 0.05], "jobs": [40]}
    return {
        "began": f"2026-01-0{day} 10:00:00",
        "machine": MACHINE,
        "options": {"seconds": 3.0, "synced": False},
        "finished": True,
        "bound": {},
        "clients": {
            "Corgi": client({"jobs": [10]}),
            "Corgi, librdkafka": client({"published_1024": [ours, ours]}),
            "Kafka": client(kafka, settled=settled),
        },
    }


def recorded(*runs: dict[str, Any]) -> results.Results:
    document = {**load(turns.ROOT), "runs": {}}
    for added in runs:
        document = results.with_run(document, "kafka", added)
    return document


def cells(table: str) -> dict[str, list[str]]:
    lines = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()]
    return {line[0]: line[1:] for line in lines}


def headline_rows(*runs: dict[str, Any]) -> dict[str, list[str]]:
    return cells(comparison.headline(recorded(*runs))[1])


def test_runs_that_agree_show_one_figure() -> None:
    assert headline_rows(run(1, 50), run(2, 58))[PUBLISH] == ["54", "100", "0.54", "behind"]


def test_runs_that_disagree_show_both() -> None:
    assert headline_rows(run(1, 61), run(2, 157))[PUBLISH] == ["61; 157", "100; 100", "0.61; 1.57", "behind; ahead"]


def test_single_run_and_unsettled_warm_up_are_marked() -> None:
    _, table, notes, *_ = comparison.headline(recorded(run(1, 105, settled=False)))
    assert cells(table)[PUBLISH] == ["105", "100", "1.05 † ‡", "level"]
    assert cells(table)["Job rate (jobs/s)"] == ["10", "40", "0.25 ‡", "behind"]
    assert "† A broker's warm-up" in notes


def test_earlier_figures_stay_until_a_run_replaces_them() -> None:
    before = cells(comparison.headline(recorded())[-1])[PUBLISH]
    after = cells(comparison.headline(recorded(run(1, 50)))[-1])[PUBLISH]
    assert "–" not in before
    assert after == [*before[:2], "–", "–", *before[4:]]


def test_page_shows_the_cold_round_and_the_idle_cluster() -> None:
    conditions = cells(comparison.page(recorded(run(1, 50)))[-2])
    assert conditions[PUBLISH] == ["1", "Kafka", "7", "100, 100", "1", "yes", "40", "–", "0.05"]


def test_options_are_compared_with_the_defaults_and_only_on_the_page() -> None:
    clients = {"Corgi": client({"published_1024": [100]}), "TLS": client({"published_1024": [80]}, variant=True)}
    document = results.with_run(recorded(), "options", {**run(1, 0), "clients": clients})
    assert cells(comparison.page(document)[0])[PUBLISH] == ["80", "100", "0.80 ‡", "behind"]
    assert comparison.headline(document) == comparison.headline(recorded())


def test_results_keep_the_last_two_comparable_runs() -> None:
    assert recorded(run(1, 1), run(2, 2), run(3, 0), run(3, 3))["runs"]["kafka"] == [run(2, 2), run(3, 3)]
    assert recorded({**run(1, 1), "finished": False}, run(2, 2))["runs"]["kafka"] == [run(2, 2)]
    newer = run(2, 2)
    newer["clients"]["Corgi"]["version"] = "2.0"
    assert recorded(run(1, 1), newer)["runs"]["kafka"] == [newer]


def test_ratios_are_taken_within_a_round_and_skip_failed_runs() -> None:
    assert ratio([2, None, 30, 8], [1, 5, 10]) == "2.50 (2.00–3.00)"
    assert ratio([39], [9860]) == "0.0040"
    assert ratio([1], []) == "–"


def test_writing_replaces_only_the_generated_parts(tmp_path: Path) -> None:
    for path in (RESULTS, PAGE, Path("README.md")):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(f"Before.\n\n{BEGIN}\nold\n{END}\n\nAfter.\n")
    document = recorded(run(1, 50))
    write(tmp_path, document)
    assert json.loads((tmp_path / RESULTS).read_text()) == document
    for path, paragraphs in ((PAGE, comparison.page(document)), ("README.md", comparison.headline(document))):
        assert (tmp_path / path).read_text() == "\n\n".join(["Before.", BEGIN, *paragraphs, END, "After.\n"])


def test_documents_show_the_recorded_results() -> None:
    document = load(turns.ROOT)
    for path, paragraphs in ((PAGE, comparison.page(document)), ("README.md", comparison.headline(document))):
        text = (turns.ROOT / path).read_text(encoding="utf-8")
        assert text == with_block(text, paragraphs), "run: python benchmarks/peers.py --render"


@pytest.mark.parametrize(
    ("rates", "compiling", "expected"),
    [
        ([10, 100, 105, 109], 0.05, True),
        ([100, 100], 0.0, False),
        ([100, 105, 111], 0.0, False),
        ([100, 100, 100], 0.3, False),
        ([100, 100, None, 100], 0.0, False),
    ],
)
def test_warm_up_ends_when_three_rounds_agree(rates: list[float | None], compiling: float, expected: bool) -> None:
    rounds = [{"rate": rate, "compiling": compiling} if rate else {} for rate in rates]
    assert warm_up.settled(rounds, "rate") is expected


def schedule(monkeypatch: pytest.MonkeyPatch, rate: Callable[[int], float]) -> tuple[turns.Turns, str]:
    """Run two workloads in five minutes, with turns of 5 s. ``rate`` gives the peer's figure for its nth turn.

    Return the initials of the clients in the order of their turns.
    """
    order: list[str] = []

    def measure(_self: object, measured: turns.Client, _test: str, *, warming_up: bool) -> dict[str, float]:
        name = measured[1].name
        order.append(name[0])
        value = rate(order.count("P")) if name == "Peer" else 100
        return {"share_jobs": value, "steady_cpu": value, "neighbour": 0.1}

    monkeypatch.setattr(turns.Turns, "_measure", measure)
    monkeypatch.setattr(turns, "time", SimpleNamespace(monotonic=lambda: 5.0 * len(order)))
    tests = ("shares", "steady")
    clients: Any = [(SimpleNamespace(compiles=name == "Peer"), Way(name, "", "", tests)) for name in ("Corgi", "Peer")]
    scheduled = turns.Turns(clients, turns.Plan(tests, 4, 3.0, 5.0, Path(), 0.0), lambda _: None)
    assert tuple(scheduled.take()) == tests
    return scheduled, "".join(order)


def test_rounds_alternate_after_both_warm_ups(monkeypatch: pytest.MonkeyPatch) -> None:
    scheduled, order = schedule(monkeypatch, lambda turn: min(25 * turn, 100))
    assert order == "CCC" + "PPPPPP" + "CPPCCPPC" + "CCC" + "PPP" + "CPPCCPPC"
    assert scheduled.warm_ups["Peer"]["shares"]["rounds"][0]["share_jobs"] == 25
    assert scheduled.warm_ups["Peer"]["shares"]["settled"]
    assert scheduled.runs["Peer"]["shares.neighbour"] == [0.1] * 4


def test_broker_that_never_settles_is_measured_within_the_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    scheduled, order = schedule(monkeypatch, lambda turn: 2.0**turn)
    assert 5 * len(order) == 300 - turns.SPARE_S
    for test in ("shares", "steady"):
        assert not scheduled.warm_ups["Peer"][test]["settled"]
        assert len(scheduled.runs["Peer"][f"{test}.neighbour"]) == 4


def test_failed_turn_loses_only_its_own_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    def rate(turn: int) -> float:
        if turn == 5:
            raise subprocess.CalledProcessError(1, "worker", stderr="failed")
        return 100

    scheduled, _ = schedule(monkeypatch, rate)
    assert scheduled.runs["Peer"]["shares.neighbour"] == [0.1, None, 0.1, 0.1]


@pytest.mark.parametrize(
    ("value", "text"), [(0.51234, "0.512"), (13.26, "13.3"), (257.4, "257"), (43_285.0, "43,300"), (0, "0")]
)
def test_numbers_have_three_digits(value: float, text: str) -> None:
    assert shown(value) == text


def test_a_table_is_aligned() -> None:
    assert aligned([["", "n"], ["a", "10"]]) == "|     |   n |\n| --- | --: |\n| a   |  10 |"


@pytest.mark.parametrize(
    ("kind", "how"),
    [(Kafka, "java"), (Nats, "--install"), (Redis, "apt install redis"), (RabbitMQ, "apt install rabbitmq")],
)
def test_missing_broker_is_reported_with_install_instructions(
    kind: type[Cluster], how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("benchmarks.brokers.servers.rabbitmq.PROGRAMS", str(tmp_path))
    cluster = kind(tmp_path, Packages(tmp_path), synced=False)
    told = cluster.missing()
    cluster.stop()
    assert how in told.lower()
    assert "\n" not in told


def test_unknown_peer_error_lists_the_known_ones() -> None:
    assert names_of(PEERS)("kafka,redis") == ["kafka", "redis"]
    with pytest.raises(Exception, match="kafak: there are kafka, nats, redis, rabbitmq"):
        names_of(PEERS)("kafak")
