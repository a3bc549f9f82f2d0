"""Every check that the simulator can report is in its catalog or in a focus, and in the manual."""

import re
from pathlib import Path

import corgi.lab.sim
from corgi.lab.sim.checks.catalog import GENERAL
from corgi.lab.sim.focus import FOCUSES

LISTED = {*GENERAL, *[name for scenario in FOCUSES.values() for name in scenario.checks]}
OF_THE_RUN = {"too-small", "idle-workload", "workload-failed"}  # they concern the simulator, and have no cases
REPORTED = re.compile(r'(?:violate|Violation)\(\s*"([a-z-]+)"')


def test_reported_checks_are_listed() -> None:
    sources = [path.read_text() for path in Path(corgi.lab.sim.__file__).parent.rglob("*.py")]
    assert {name for text in sources for name in REPORTED.findall(text)} - LISTED == OF_THE_RUN


def test_listed_checks_are_documented() -> None:
    page = (Path(__file__).parents[2] / "docs" / "internals" / "simulation.md").read_text()
    assert sorted(name for name in LISTED if f"`{name}`" not in page) == []
