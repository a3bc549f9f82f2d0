"""The comparison with Python's job systems."""

from pathlib import Path

import pytest
from benchmarks import peers
from benchmarks.brokers.report import with_block
from benchmarks.brokers.turns import ROOT
from benchmarks.job_systems import rounds, tables, tally
from benchmarks.job_systems.catalog import BLOCKING_SDK, CORGI, CORGI_THREE, REDIS, SDK, SYSTEMS


def figures(value, *without):
    return {key: value for key in tables.TITLES if key not in without}


def test_sdk_is_compared_with_the_best_peer_of_each_figure():
    measured = {
        SDK: {CORGI: [figures(8)], CORGI_THREE: [figures(5)]},
        BLOCKING_SDK: {CORGI: [figures(4)]},
        "arq": {REDIS: [figures(4)]},
        "BullMQ": {REDIS: [figures(2, "result_ms")]},
        "Dramatiq": {CORGI: [figures(2), figures(40)], REDIS: [figures(1), figures(10)]},
    }
    machine = {"cores": 2, "python": "3"}
    run = {"began": "2027-01-02", "machine": machine, "versions": {CORGI: "1", REDIS: "8"}, "rounds": measured}
    _, _, *ratios = [line.strip("|").split("|") for line in tables.page(run)[-1].splitlines()]
    assert [[cell.strip() for cell in row] for row in ratios] == [
        [SDK, CORGI, "4.00", "2.00", "2.00", "2.00", "4.00"],
        [SDK, CORGI_THREE, "2.50", "1.25", "1.25", "1.25", "2.50"],
        [BLOCKING_SDK, CORGI, *["0.50"] * 5],
        ["Dramatiq", CORGI, *["3.00 (2.00–4.00)"] * 5],
    ]


def test_tally_adds_up_processes(tmp_path, monkeypatch):
    for process, jobs in ((1, 2), (2, 3)):
        monkeypatch.setattr("os.getpid", lambda process=process: process)
        counter = tally.Tally(tmp_path)
        assert {counter.add() for _ in range(jobs)} == {"ok"}
    (tmp_path / "3").touch()  # a process that is about to count its first job
    assert tally.total(tmp_path).jobs == 5


@pytest.mark.long
def test_a_round_measures_every_figure(tmp_path):
    [system] = [one._replace(servers=(CORGI,)) for one in SYSTEMS if one.key == "dramatiq"]
    [found] = rounds.measure_all([system], 1, 0.05, tmp_path, print)[system.name][CORGI]
    assert found.keys() == tables.TITLES.keys()
    assert min(found.values()) > 0


def test_documents_show_the_recorded_results():
    run = peers.load(ROOT, peers.JOB_RESULTS)
    assert list(run["rounds"]) == [system.name for system in SYSTEMS]
    for path, paragraphs in ((peers.PAGE, tables.page(run)), (Path("README.md"), tables.headline(run))):
        text = (ROOT / path).read_text(encoding="utf-8")
        assert text == with_block(text, paragraphs, tables.BEGIN), "run: python benchmarks/peers.py --render"
