"""The comparison with other systems of flows."""

import asyncio
import importlib

import pytest
from benchmarks import peers
from benchmarks.brokers.report import with_block
from benchmarks.brokers.turns import ROOT
from benchmarks.flow_systems import tables
from benchmarks.flow_systems.workloads import WORKLOADS
from benchmarks.job_systems.catalog import CORGI, CORGI_THREE


def test_ratios_compare_the_turns_of_one_round():
    def turns(*rates):
        return [{"three": {"flows_per_s": rate, "p50_ms": 1}} for rate in rates]

    rounds = {"Peer 1": turns(1, 10, 100), CORGI: turns(4, 30, 200), CORGI_THREE: turns(1, 20, 100)}
    run = {"began": "", "machine": {"python": ""}, "version": "", "peer": "Peer 1", "rounds": rounds}
    cells = [cell.strip() for cell in tables.page({"peer": run})[-1].splitlines()[-1].split("|")]
    assert cells[1:5] == ["Three steps", "30; 10", "3.00 (2.00–4.00)", "1.00 (1.00–2.00)"]


def test_documents_show_the_recorded_runs():
    runs = peers.load(ROOT, peers.FLOW_RESULTS)
    assert list(runs) == ["restate", "dbos"]
    for path, paragraphs in ((peers.PAGE, tables.page(runs)), ("README.md", tables.headline(runs))):
        text = (ROOT / path).read_text(encoding="utf-8")
        assert text == with_block(text, paragraphs, tables.BEGIN), "run: python benchmarks/peers.py --render"


@pytest.mark.long
async def test_flows_return_what_the_caller_expects(virtual_cluster, monkeypatch):
    monkeypatch.setenv("CORGI_CLUSTER", virtual_cluster.servers)
    flows = vars(importlib.import_module("benchmarks.flow_systems.corgi_flows"))
    stop = asyncio.Event()
    worker = asyncio.create_task(flows["app"].run(stop=stop))
    for name, workload in WORKLOADS.items():
        assert await (await flows[name].submit(7)).result() == 7 + workload.added
    stop.set()
    await worker
