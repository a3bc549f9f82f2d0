"""Small runs of each benchmark on one cluster of three processes, to check its measurements and error detection."""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from xml.etree import ElementTree

import pytest

from corgi.base.errors import CorgiError
from corgi.cli.main import main
from corgi.lab.bench import backlog as backlog_module
from corgi.lab.bench.backlog import BacklogOptions, Handled, backlog, blocked_key
from corgi.lab.bench.delays import DelaysOptions, delays
from corgi.lab.bench.echo import EchoOptions, echo
from corgi.lab.bench.failover import FailoverOptions, Publishes, failover, terms_ms
from corgi.lab.bench.memory import MemoryOptions, memory
from corgi.lab.bench.pace import schedule
from corgi.lab.bench.publish import PublishOptions, publish_latency
from corgi.lab.bench.queue_isolation import IsolationOptions, queue_isolation
from corgi.lab.bench.queues import QueuesOptions, queues
from corgi.lab.bench.rebalance import RebalanceOptions, rebalance
from corgi.lab.bench.reclaim import ReclaimOptions, reclaim
from corgi.lab.bench.requests import RequestsOptions, requests
from corgi.lab.bench.slow import SlowOptions, slow_beside_fast
from corgi.lab.bench.target import Target, TargetOptions, file_system, median_of, target
from corgi.lab.bench.throughput import ThroughputOptions, Via, throughput
from corgi.lab.bench.timer_list import TimerListOptions, timer_list
from corgi.lab.bench.traces import TracesOptions, traces
from corgi.lab.bench.values import SIZE_MIN, Stamps, make_values, read_stamp

pytestmark = [pytest.mark.long, pytest.mark.extended]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    with target(TargetOptions(folder=tmp_path_factory.mktemp("cluster"), suspicion_ms=600_000)) as running:
        yield running


@pytest.mark.parametrize("via", ["publish_many", "publish_nowait", "publish"])
def test_throughput(cluster: Target, via: Via) -> None:
    options = ThroughputOptions(size=100, records=600, via=via, tasks=20, warm_up=50)
    told = asyncio.run(throughput(cluster, options))
    rate, seconds = told["records_per_s"], told["seconds"]  # rounded to whole records, and to the millisecond
    assert (rate - 0.5) * (seconds - 0.0005) <= 600 <= (rate + 0.5) * (seconds + 0.0005)
    assert ("acknowledgement" in told) == (via != "publish_many")


def test_publish_latency(cluster: Target) -> None:
    told = asyncio.run(publish_latency(cluster, PublishOptions(records=60, warm_up=5)))
    assert told["latency"]["samples"] == 60
    assert 0 < told["latency"]["p50_ms"] <= told["latency"]["p99_ms"] <= told["latency"]["max_ms"]


def test_requests(cluster: Target) -> None:
    told = asyncio.run(requests(cluster, RequestsOptions(requests=500, connections=20)))
    assert told["latency"]["samples"] == 500
    assert told["cpu_us_per_request"]["leader"] > 0


@pytest.mark.parametrize("rate", [0.0, 500.0])
def test_echo(cluster: Target, rate: float) -> None:
    told = asyncio.run(echo(cluster, EchoOptions(rate=rate, records=200)))
    assert told["latency"]["samples"] == 180, "the first tenth is not timed"
    assert (told["lost"], told["duplicated"]) == (0, 0)


def test_failover(cluster: Target) -> None:
    options = FailoverOptions(rate=20, partitions=4, before_s=0.6, after_s=0.6)
    told = asyncio.run(failover(cluster, options))
    assert (told["lost"], told["duplicated"], told["reordered"], told["strange"]) == (0, 0, 0, 0)
    assert told["publishes"] == round(20 * 4 * 1.2)
    assert not told["errors"], "a takeover that waited for the suspicion time would have timed out"
    terms = told["terms_ms"]
    assert list(terms) == ["connection_closed", "prepare", "promises", "first_accept", "client_acknowledged"]
    assert 0 < terms["connection_closed"] <= terms["prepare"] < terms["promises"] < terms["first_accept"]


@pytest.mark.campaign
def test_gaps(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    words = ["bench", "gaps", "--faults", "deaf,restart", "--hold", "3", "--rate", "20", "--dir", str(tmp_path)]
    assert main([*words, "--output", "json"]) == 0
    deaf, restart = json.loads(capsys.readouterr().out)["medians"]
    assert (deaf["fault"], restart["fault"]) == ("deaf", "restart")
    assert deaf["changes"] >= deaf["groups_led"]
    assert restart["changes"] >= restart["groups_led"]
    assert not deaf["lost"] + restart["lost"] + deaf["duplicated"] + restart["duplicated"]
    assert main(["bench", "gaps", "--faults", "fire"]) == 2
    assert "unknown fault 'fire'" in capsys.readouterr().err


def test_memory(cluster: Target) -> None:
    told = asyncio.run(memory(cluster, MemoryOptions(records=2000, size=100, fill_bytes=200_000)))
    assert 10 < told["idle_mb"] < 200


def test_failover_benchmark_refuses_an_external_cluster() -> None:
    with pytest.raises(CorgiError, match="kills a node"):
        asyncio.run(failover(Target("127.0.0.1:1", None), FailoverOptions()))


def test_benchmark_runs_as_a_command(cluster: Target, capsys: pytest.CaptureFixture[str]) -> None:
    words = ["bench", "publish", "--records", "20", "--repeat", "3", "--cluster", cluster.native]
    assert main([*words, "--output", "json"]) == 0
    told = json.loads(capsys.readouterr().out)
    assert (told["bench"], told["options"]["records"], len(told["runs"])) == ("publish", 20, 3)
    runs = sorted(run["latency"]["p50_ms"] for run in told["runs"])
    assert told["median"]["latency"]["p50_ms"] == runs[1]
    assert main(words) == 0
    assert "latency p99_ms" in capsys.readouterr().out


def test_a_backlog_is_consumed_in_three_ways(cluster: Target) -> None:
    told = asyncio.run(backlog(cluster, BacklogOptions(records=3_000, partitions=4)))
    assert all(told[f"{way}_per_s"] > 0 for way in ("stream", "group", "handlers"))
    assert (told["lost"], told["duplicated"]) == (0, 0)


def test_a_blocked_key_is_measured_beside_a_free_run(cluster: Target) -> None:
    options = BacklogOptions(records=500, keys=50, partitions=2, concurrency=16, blocked_s=1.0, rate=200)
    told = asyncio.run(blocked_key(cluster, options))
    for kind in ("free", "blocked"):
        assert told[kind]["latency"]["samples"] == 200 - 4, "the blocked key's messages are not counted"
        assert told[kind]["records_per_s"] > 0
    assert told["p50_ratio"] == pytest.approx(
        told["blocked"]["latency"]["p50_ms"] / told["free"]["latency"]["p50_ms"], abs=0.001
    )
    assert (told["lost"], told["duplicated"], told["reordered"]) == (0, 0, 0)


class Disorderly:
    """A fake cluster that delivers messages in the order given by ``numbers``."""

    def __init__(self, *numbers: int) -> None:
        self.numbers = numbers

    async def run(
        self, handler: Callable[[Any], Awaitable[None]], _topic: str, *, stop: asyncio.Event, **_: Any
    ) -> None:
        for number in self.numbers:
            value = Stamps(100).value(number, 0.0)
            await handler(SimpleNamespace(key=b"key-%d" % (number % 2), value=value))
        await stop.wait()


def test_duplicates_and_reordering_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    options = BacklogOptions(records=6, keys=2)

    def measured(*numbers: int) -> dict[str, Any]:
        mq: Any = Disorderly(*numbers)
        return asyncio.run(Handled(mq, "topic", options, blocked=False).measure())

    told = [measured(0, 1, 2, 3, 4, 5), measured(0, 3, 1, 1, 4, 2, 3, 5)]
    assert [[run[key] for key in ("lost", "duplicated", "reordered")] for run in told] == [[0, 0, 0], [0, 2, 2]]
    monkeypatch.setattr(backlog_module, "PATIENCE_S", 0.1)
    with pytest.raises(CorgiError, match="not all handled"):
        measured(0, 1, 2, 3, 4, 4)


@pytest.mark.campaign
def test_rebalances_are_measured(cluster: Target) -> None:
    told = asyncio.run(rebalance(cluster, RebalanceOptions(members=4, partitions=8, step=1, rate=5)))
    assert told["steps"] == 4
    assert 4 <= told["moved_units"] <= 14
    assert 0 < told["pause_ms"]["p50"] <= told["pause_ms"]["max"]
    assert told["epochs_of_unmoved"] == 0
    assert told["leadership_changes"] or not told["sessions_of_unmoved"]
    assert (told["lost"], told["duplicated"], told["reordered"]) == (0, 0, 0)


def test_traces_are_measured_before_and_after_a_failover(cluster: Target) -> None:
    found = asyncio.run(traces(cluster, TracesOptions(messages=500, settlements=100, traces=3)))
    for figures in (found, found["without_history"], found["after_failover"]):
        assert figures["by_offset"]["samples"] == figures["by_key"]["samples"] == 3
    assert not found["history_full"]


@pytest.mark.campaign
def test_queue_isolation_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.lab.bench.queue_isolation.ROUNDS", 1)
    monkeypatch.setattr("corgi.lab.bench.queue_isolation.SAMPLES", 3)
    with target(TargetOptions(groups=1)) as own:
        found = asyncio.run(queue_isolation(own, IsolationOptions(backlog=2_000, readers=20, busy=20)))
    assert list(found) == ["fairness", "readers", "sparse", "backlog", "retries"]
    assert (found["backlog"]["list_total_error"], found["retries"]["retried_early"]) == (0, 0)
    assert all(part["node_mb"] > 0 for part in found.values())


def test_delayed_messages_are_measured(cluster: Target) -> None:
    told = asyncio.run(delays(cluster, DelaysOptions(timers=300, rate=300, ahead_s=2, partitions=2)))
    assert told["late"]["samples"] == 300
    assert (told["early"], told["lost"], told["doubled"]) == (0, 0, 0)


def test_timer_listing_is_measured(cluster: Target) -> None:
    for headers in (False, True):
        result = asyncio.run(timer_list(cluster, TimerListOptions(timers=300, partitions=2, headers=headers)))
        assert min(result["few_ms"], result["many_ms"], result["other_topic_ms"], result["node_mb"]) > 0


def test_a_stuck_message_survives_the_cleanup(cluster: Target) -> None:
    result = asyncio.run(reclaim(cluster, ReclaimOptions(messages=3_000, quiet_s=1.5)))
    assert (result["lost"], result["settled_per_s"] > 0) == (0, True)


@pytest.mark.campaign
def test_queue_recovery_is_measured(cluster: Target) -> None:
    told = asyncio.run(
        queues(cluster, QueuesOptions(queues=300, attaches=30, handled=300, failing=10, partitions=2, star=500))
    )
    assert told["first_message"]["samples"] == 10
    assert told["star"]["read_per_s"] > 0
    assert 0 < told["serves_after_s"] <= told["all_after_s"]
    assert min(told["ratio"], told["handled_per_s"], told["beside_failing"]) > 0


@pytest.mark.parametrize(
    "words",
    [
        ("throughput", "--size", "0"), ("throughput", "--size", str(2**31)), ("throughput", "--records", "-1"),
        ("throughput", "--records", str(2**63)), ("throughput", "--tasks", "0"), ("publish", "--records", "0"),
        ("publish", "--partitions", "0"), ("echo", "--rate", "-1"), ("echo", "--records", "0"),
        ("failover", "--rate", "0"), ("failover", "--before", "-1"), ("publish", "--repeat", "0"),
        ("backlog", "--records", "0"), ("backlog", "--blocked", "-1"), ("backlog", "--pairs", "0"),
        ("rebalance", "--members", "1"), ("rebalance", "--step", "51"), ("rebalance", "--processes", "0"),
        ("queues", "--queues", "0"), ("delays", "--rate", "0"), ("traces", "--settlements", "0"),
        ("timer-list", "--timers", "0"), ("reclaim", "--messages", "0"),
    ],
)  # fmt: skip
def test_numbers_out_of_range_are_refused_before_anything_starts(
    words: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["bench", *words]) == 2
    assert ": expected " in capsys.readouterr().err


async def test_a_late_schedule_does_not_move_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(seconds: float) -> None:
        raise AssertionError(f"what is overdue waits for {seconds} s")

    monkeypatch.setattr(asyncio, "sleep", never)
    start = time.monotonic() - 1.0
    dues = [due async for _, due in schedule(100.0, 50, start_s=start)]
    assert dues == [pytest.approx(start + number / 100) for number in range(50)]


def test_values_are_distinct_and_do_not_compress() -> None:
    import zlib

    values = make_values(500, 100)
    assert len(set(values)) == 500
    assert all(len(value) == 100 for value in values)
    assert len(zlib.compress(b"".join(values))) > 0.9 * 500 * 100


def test_timestamp_is_read_back() -> None:
    stamps = Stamps(64)
    assert read_stamp(stamps.value(7, 12.5)) == (7, 12.5)
    assert len({stamps.value(number, 0.0) for number in range(1000)}) == 1000
    assert len(Stamps(SIZE_MIN).value(1, 1.0)) == SIZE_MIN


def test_a_gap_is_the_longest_wait_of_one_partition() -> None:
    """The partitions taken together never pause for 0.1 s here, but partition 1 stalls for 0.9 s."""
    published = Publishes(waits=[(0, t / 10, t / 10 + 0.01) for t in range(20)] + [(1, 0.55, 1.45), (1, 1.5, 1.51)])
    assert published.pauses_s(0.5) == {0: pytest.approx(0.01), 1: pytest.approx(0.9)}
    assert published.pauses_s(1.46)[1] == pytest.approx(0.01)


def test_baseline_excludes_the_warm_up_and_publishes_that_the_fault_delays() -> None:
    warming, usual, interrupted = (0, 0.0, 0.3), (0, 0.5, 0.51), (0, 0.99, 1.05)
    assert Publishes(waits=[warming, usual, interrupted]).longest_wait_before_s(1.0) == pytest.approx(0.01)


def test_failover_phases_come_from_the_victims_slowest_group() -> None:
    def event(at: float, name: str, group: int) -> dict[str, object]:
        return {"monotonic_s": at, "event": name, "group": group}

    events = [
        event(0.5, "leading", 1),  # before the kill
        event(1.002, "peer-lost", 0), event(1.004, "peer-lost", 0),
        event(1.005, "prepare-sent", 1), event(1.006, "prepare-sent", 2), event(1.5, "prepare-sent", 9),
        event(1.010, "promise-quorum", 1), event(1.012, "promise-quorum", 2),
        event(1.015, "leading", 1), event(1.018, "leading", 2),
    ]  # fmt: skip
    assert terms_ms(events, 1.0, {1, 2}, 1.02) == {
        "connection_closed": 2.0, "prepare": 6.0, "promises": 12.0, "first_accept": 18.0, "client_acknowledged": 20.0,
    }  # fmt: skip


def test_medians_are_computed_per_metric() -> None:
    runs = [
        {"a": 1, "b": {"c": 5.0}, "d": "x"},
        {"a": 3, "b": {"c": 1.0}, "d": "y"},
        {"a": 2, "b": {"c": 9.0}, "d": "z"},
    ]
    assert median_of(runs) == {"a": 2, "b": {"c": 5.0}, "d": "x"}


def test_file_system_is_reported() -> None:
    assert file_system(Path("/dev/shm")) == "tmpfs"
    assert file_system(Path("/proc/self")) == "proc"


def test_a_slow_consumer_is_measured_in_pairs(cluster: Target) -> None:
    told = asyncio.run(slow_beside_fast(cluster, SlowOptions(rate=500, records=150, pairs=2)))
    assert len(told["pairs"]) == len(told["p50_ratios"]) == 2
    assert all(pair[kind]["samples"] == 135 for pair in told["pairs"] for kind in ("alone", "beside"))
    ratios = [pair["beside"]["p50_ms"] / pair["alone"]["p50_ms"] for pair in told["pairs"]]
    assert told["p50_ratio"] == pytest.approx(sum(ratios) / 2, abs=0.001)


def test_volumes_are_reported_and_charted(cluster: Target, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    chart = tmp_path / "volume.svg"
    arguments = ["--rates", "100,400", "--seconds", "0.5", "--repeat", "1", "--cluster", cluster.native]
    assert main(["bench", "volume", *arguments, "--chart", str(chart), "--output", "json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert [median["rate"] for median in document["medians"]] == ["100", "400"]
    picture = ElementTree.fromstring(chart.read_text(encoding="utf-8"))
    texts = [element.text for element in picture.iter() if element.tag.endswith("text")]
    assert {"100", "400", "p50", "p90", "p99", "messages per second"} <= set(texts)


@pytest.mark.campaign
def test_strategies_are_compared_and_charted(
    cluster: Target, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    chart = tmp_path / "strategies.svg"
    arguments = ["--records", "60", "--rate", "300", "--repeat", "1", "--cluster", cluster.native]
    assert main(["bench", "strategies", *arguments, "--chart", str(chart), "--output", "json"]) == 0
    medians = json.loads(capsys.readouterr().out)["medians"]
    assert [median["strategy"] for median in medians] == [
        f"{acks}, {durability}" for durability in ("fsync", "memory") for acks in ("none", "leader", "quorum")
    ]
    assert all(median["acknowledged"]["samples"] == median["latency"]["samples"] == 54 for median in medians)
    assert all((median["lost"], median["duplicated"]) == (0, 0) for median in medians)
    picture = ElementTree.fromstring(chart.read_text(encoding="utf-8"))
    texts = [element.text for element in picture.iter() if element.tag.endswith("text")]
    assert {"quorum, fsync", "quorum, memory", "acknowledged p50", "echo p50", "echo p99"} <= set(texts)
    assert main(["bench", "strategies", *arguments]) == 0
    assert "acknowledged p99" in capsys.readouterr().out


def test_invalid_rate_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "volume", "--rates", "100,fast"]) == 2
    assert "'fast' is not a rate" in capsys.readouterr().err


def test_semantics_are_compared(cluster: Target, capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["--backlog", "300", "--records", "50", "--rate", "200", "--repeat", "1", "--cluster", cluster.native]
    assert main(["bench", "semantics", *arguments, "--output", "json"]) == 0
    document = json.loads(capsys.readouterr().out)
    told = {median["semantics"]: median for median in document["medians"]}
    assert list(told) == ["at_most_once", "at_least_once", "exactly_once"]
    assert all(median["latency"]["samples"] == 50 for median in told.values())
    assert all((median["lost"], median["duplicated"]) == (0, 0) for median in told.values())
