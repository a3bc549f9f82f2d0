"""A simulated cluster that grows from 3 to 30 nodes under a skewed load. ``test_focus`` runs the same with six."""

import sys

import pytest

from corgi.lab.sim.focus.growth import LOAD_MAX, Growth
from corgi.lab.sim.run import Options, run_seed


@pytest.mark.campaign
@pytest.mark.timeout(3600)
def test_thirty_nodes_share_the_load(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Growth, "nodes", 30)
    monkeypatch.setattr(Growth, "groups", 60)
    result = run_seed(3, Options(focus="growth"))
    highest = {name: result.coverage[f"highest_{name}_percent_of_mean"] for name in ("traffic", "bytes")}
    sys.stdout.write(f"highest percent of the mean: {highest}, after {result.seconds:.0f} virtual seconds\n")
    assert result.violations == []
    assert result.coverage["nodes_joined"] == 27
    assert all(100 <= percent <= 100 * LOAD_MAX for percent in highest.values())
