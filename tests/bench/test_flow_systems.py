"""The comparison with other systems of flows."""

import asyncio
import importlib

import pytest
from benchmarks.flow_systems import rounds
from benchmarks.flow_systems.workloads import WORKLOADS
from benchmarks.job_systems.catalog import CORGI


def test_ratios_compare_the_turns_of_one_round():
    def turns(*rates):
        return [{"flows_per_s": rate, "p50_ms": 1} for rate in rates]

    lines = rounds.ratio_lines({"peer": turns(1, 10, 100), CORGI: turns(4, 30, 200)}, "peer")
    assert lines[:2] == ["flows_per_s, peer: 10", f"flows_per_s, {CORGI}: 30, ratio 3.00 (2.00 to 4.00)"]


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
