"""Formats the runs against Restate and DBOS as Markdown. It does no I/O.

The results file has one run for each peer. Its "rounds" have each system's figures by workload.
"""

from collections.abc import Mapping
from statistics import median

from benchmarks.brokers.report import aligned, ratio, shown
from benchmarks.brokers.results import Run
from benchmarks.flow_systems.workloads import WORKLOADS
from benchmarks.job_systems.catalog import CORGI, CORGI_THREE

BEGIN = "<!-- figures of the flows -->"
HEADLINE = "three"
TITLES = {"flows_per_s": "Flows/s", "p50_ms": "One flow, p50 (ms)"}


def headline(runs: Mapping[str, Run]) -> list[str]:
    """Return the README's paragraphs."""
    rows = [[run["peer"], *(_pair(run, HEADLINE, key) for key in TITLES)] for run in runs.values()]
    return [aligned([["Corgi; the peer", *TITLES.values()], *rows])]


def page(runs: Mapping[str, Run]) -> list[str]:
    """Return the performance page's paragraphs."""
    paragraphs = []
    for run in runs.values():
        head = [cell for title in TITLES.values() for cell in (title, "Ratio", "With 3 nodes")]
        rows = [[WORKLOADS[name].title, *_cells(run, name)] for name in run["rounds"][CORGI][0]]
        sides = f"Corgi {run['version']} against {run['peer']}"
        label = f"{sides}, in one run on {run['began'][:10]}, with Python {run['machine']['python']}:"
        paragraphs += [label, aligned([["Flow", *head], *rows])]
    return paragraphs


def _cells(run: Run, workload: str) -> list[str]:
    cells = []
    for key in TITLES:
        theirs = _values(run, run["peer"], workload, key)
        ratios = [ratio(_values(run, system, workload, key), theirs) for system in (CORGI, CORGI_THREE)]
        cells += [_pair(run, workload, key), *ratios]
    return cells


def _pair(run: Run, workload: str, key: str) -> str:
    return "; ".join(shown(median(_values(run, system, workload, key))) for system in (CORGI, run["peer"]))


def _values(run: Run, system: str, workload: str, key: str) -> list[float]:
    return [figures[workload][key] for figures in run["rounds"][system]]
