"""The comparison with other brokers, tested without running them.

Covers its warm-up and schedule, its results file, its tables, and the error for a missing program.
"""

import json
import subprocess
import sys
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from benchmarks import peers
from benchmarks.brokers import comparison, turns, warm_up
from benchmarks.brokers.cluster import TESTS, Cluster, Way
from benchmarks.brokers.packages import Packages
from benchmarks.brokers.report import BEGIN, END, aligned, ratio, shown, with_block
from benchmarks.brokers.servers.kafka import Kafka
from benchmarks.brokers.servers.nats import Nats
from benchmarks.brokers.servers.rabbitmq import RabbitMQ
from benchmarks.brokers.servers.redis import Redis
from benchmarks.peers import PAGE, PEERS, RESULTS, load, names_of

PUBLISH = "Publish rate, 1 KiB (messages/s)"
PAUSE = "Write pause when the leader is killed"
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


def run(ours: float, *, settled: bool = True) -> dict[str, Any]:
    """Return a run in which Kafka publishes 100 messages a second."""
    kafka = {"published_1024": [100, 100, 100], "jobs": [40], "gap_ms": [9000], "awaited_p99_ms": [None]}
    same_client = {"published_1024": [ours - 1, ours, ours + 33], "gap_ms": [130], "awaited_p99_ms": [8]}
    return {
        "began": "2026-01-01 10:00:00",
        "machine": MACHINE,
        "bound": {},
        "clients": {
            "Corgi": client({"jobs": [10], "gap_ms": [15]}),
            "Corgi, librdkafka": client(same_client),
            "Kafka": client(kafka, settled=settled),
        },
    }


def cells(table: str) -> dict[str, list[str]]:
    lines = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()]
    return {line[0]: line[1:] for line in lines}


def test_headline_has_one_median_in_each_cell() -> None:
    label, table, _ = comparison.headline(run(50))
    assert label.startswith("Corgi 1.0 against Kafka 1.0, in one run on 2026-01-01")
    assert cells(table)[PUBLISH] == ["50", "100", "librdkafka"]
    assert cells(table)["Job rate without keys (jobs/s)"] == ["10", "40", "SDK"]
    assert cells(table)[f"{PAUSE} (ms)"] == ["130", "9,000", "librdkafka"]
    assert len(comparison.HEADLINE) <= 7


@pytest.mark.parametrize(
    ("ours", "kafka_wins", "corgi_wins"),
    [
        (79, "publish rate and job rate", "write pause"),
        (81, "job rate", "write pause"),
        (124, "job rate", "write pause"),
        (126, "job rate", "publish rate and write pause"),
    ],
)
def test_headline_names_only_differences_above_a_quarter(ours: float, kafka_wins: str, corgi_wins: str) -> None:
    expected = f"Kafka has the better {kafka_wins}, and Corgi has the better {corgi_wins}."
    assert expected in comparison.headline(run(ours))[-1]


def test_only_the_page_reports_an_unfinished_warm_up() -> None:
    assert "figures of Kafka still varied" in "".join(comparison.page(run(50, settled=False)))
    assert "warm-up" not in "".join(comparison.page(run(50)))
    assert "warm-up" not in "".join(comparison.headline(run(50, settled=False)))


def test_figure_without_a_successful_round_is_reported_as_missing() -> None:
    assert "One awaited publish at 200/s, p99" in comparison.missing(run(50))
    assert "This run did not measure: backlog read rate" in comparison.headline(run(50))[-1]


def test_page_has_the_write_pause_of_both_clients() -> None:
    rows = cells(comparison.page(run(50))[1])
    assert rows[f"{PAUSE} (ms)"] == ["130", "9,000", "0.014"]
    assert rows[f"{PAUSE}, Corgi through the SDK (ms)"] == ["15", "9,000", "0.0017"]


def test_options_are_compared_with_the_defaults() -> None:
    clients = {"Corgi": client({"published_1024": [100]}), "TLS": client({"published_1024": [80]}, variant=True)}
    assert cells(comparison.tables({**run(0), "clients": clients})[1])[PUBLISH] == ["80", "100", "0.80"]


def test_ratios_are_taken_within_a_round_and_skip_failed_runs() -> None:
    assert ratio([2, None, 30, 8], [1, 5, 10]) == "2.50 (2.00–3.00)"
    assert ratio([39], [9860]) == "0.0040"
    assert ratio([1], []) == "–"


# The figures of each default workload, apart from its gauge.
FURTHER_FIGURES = {
    "throughput": ("read_1024", "published_cpu_1024", "read_cpu_1024"),
    "awaited": ("awaited_p99_ms",),
    "steady": ("steady_p99_ms",),
    "jobs": ("job_cpu", "keyed_jobs"),
}


def run_command(monkeypatch: pytest.MonkeyPatch, root: Path, *arguments: str) -> None:
    """Run the program with --write, on documents under ``root``, without brokers. Each turn reports 20."""

    def measure(_self: object, _client: turns.Client, test: str, *, warming_up: bool) -> dict[str, float]:
        return dict.fromkeys([TESTS[test].gauge, *FURTHER_FIGURES.get(test, ())], 20.0)

    for path in (RESULTS, PAGE, Path("README.md")):
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(f"Before.\n\n{BEGIN}\nold\n{END}\n\nAfter.\n")
    monkeypatch.setattr(turns.Turns, "_measure", measure)
    monkeypatch.setattr(turns.Turns, "_heal", lambda _: True)
    monkeypatch.setattr(turns.bounds, "measure", lambda _: {"published_1024": 1, "read_1024": 2, "p50_ms": 3})
    monkeypatch.setattr(peers, "running", nullcontext)
    monkeypatch.setattr(peers, "PEERS", {"kafka": UnstartedKafka, "nats": Nats})
    monkeypatch.setattr(peers, "signal", SimpleNamespace(signal=lambda *_: None, SIGTERM=0))
    monkeypatch.setattr(
        sys, "argv", ["peers.py", "--write", str(root), "--compile-minutes=0", "--peers=kafka", *arguments]
    )
    peers.main()


class UnstartedKafka(Kafka):
    """Kafka without ports or folders."""

    def __init__(self, folder: Path, packages: Packages, *, synced: bool) -> None:
        Cluster.__init__(self, folder, packages, synced=synced)


def test_default_run_writes_every_row_and_only_the_generated_parts(monkeypatch, tmp_path: Path) -> None:
    run_command(monkeypatch, tmp_path)
    document = json.loads((tmp_path / RESULTS).read_text())
    assert document["clients"]["Kafka"]["rounds"]["jobs"] == [20, 20, 20]
    assert document["clients"]["Kafka"]["warm_ups"]["jobs"]["rounds"]
    assert comparison.missing(document) == []
    assert cells(comparison.page(document)[-1])["Messages of 1 KiB, 100,000/s"] == ["40", "4", "8"]
    assert cells(comparison.page(document)[-1])["Jobs without keys, 100,000/s"] == ["20", "2", "4"]
    for path, paragraphs in ((PAGE, comparison.page(document)), ("README.md", comparison.headline(document))):
        expected = ["Before.", BEGIN, *filter(None, paragraphs), END, "After.\n"]
        assert (tmp_path / path).read_text() == "\n\n".join(expected)


def test_run_that_leaves_a_row_of_the_readme_empty_fails(monkeypatch, tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match=r"lacks these rows: .*Job rate"):
        run_command(monkeypatch, tmp_path, "--tests", "throughput")


def test_other_brokers_are_not_recorded(monkeypatch, tmp_path: Path, capsys) -> None:
    with pytest.raises(SystemExit):
        run_command(monkeypatch, tmp_path, "--peers", "nats")
    assert "records only Kafka, Restate, DBOS and all job systems" in capsys.readouterr().err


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


def schedule(
    monkeypatch: pytest.MonkeyPatch, rate: Callable[[int], float], compile_minutes: float = 0.0
) -> tuple[turns.Turns, str]:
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
    scheduled = turns.Turns(clients, turns.Plan(tests, 4, 3.0, 5.0, Path(), 0.0, compile_minutes), lambda _: None)
    assert tuple(scheduled.take()) == tests
    return scheduled, "".join(order)


def test_rounds_alternate_after_both_warm_ups(monkeypatch: pytest.MonkeyPatch) -> None:
    scheduled, order = schedule(monkeypatch, lambda turn: min(25 * turn, 100))
    assert order == "CCC" + "PPPPPP" + "CPPCCPPC" + "CCC" + "PPP" + "CPPCCPPC"
    assert scheduled.warm_ups["Peer"]["shares"]["rounds"][0]["share_jobs"] == 25
    assert scheduled.warm_ups["Peer"]["shares"]["settled"]
    assert scheduled.runs["Peer"]["shares.neighbour"] == [0.1] * 4


def test_broker_with_a_compiler_first_works_alone_outside_the_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    scheduled, order = schedule(monkeypatch, lambda _: 100, compile_minutes=15)
    assert order == "P" * 180 + 2 * ("CCC" + "PPP" + "CPPCCPPC")
    assert len(scheduled.warm_ups["Peer"]["shares"]["rounds"]) == 3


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
