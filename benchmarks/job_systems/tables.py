"""Formats a run of the job systems as Markdown. It does no I/O."""

import statistics
from collections.abc import Sequence

from benchmarks.brokers.report import NOTHING, aligned, ratio, shown
from benchmarks.brokers.results import Run
from benchmarks.job_systems.catalog import BLOCKING_SDK, CORGI, CORGI_THREE, REDIS, SDK

BEGIN = "<!-- figures of the job systems -->"
TITLES = {
    "enqueue_ms": "One enqueue, p50 (ms)",
    "enqueue_rate": "Enqueues/s, 32 callers",
    "job_rate": "Jobs/s in one worker",
    "result_ms": "Submit to result, p50 (ms)",
    "server_us": "Server CPU per job (µs)",
}
RATES = ("enqueue_rate", "job_rate")
HEADLINE = ("enqueue_ms", "job_rate", "result_ms")
BEST_PEER = "the best of arq, SAQ and BullMQ"
RATIOS = (
    "Corgi's figures divided by Redis's in the same round, with the lowest and the highest ratio. "
    f"The SDK is compared with {BEST_PEER}, and its blocking client with the asynchronous one:"
)


def headline(run: Run) -> list[str]:
    """Return the README's paragraphs."""
    rows = []
    for name in _on_corgi(run):
        pairs = [(_values(run, name, CORGI, key), _theirs(run, name, key)) for key in HEADLINE]
        title = f"{SDK}; {BEST_PEER}" if name == SDK else name
        rows.append([title, *(f"{_median(ours)}; {_median(theirs)}" for ours, theirs in pairs)])
    return [
        f"{_label(run)}. Each cell has Corgi's figure first:",
        aligned([["Client", *map(TITLES.get, HEADLINE)], *rows]),
    ]


def page(run: Run) -> list[str]:
    """Return the performance page's paragraphs."""
    figures = [
        [name, server, *(_median(_values(run, name, server, key)) for key in TITLES)]
        for name, servers in run["rounds"].items()
        for server in (CORGI, CORGI_THREE, REDIS)
        if server in servers
    ]
    ratios = [
        [name, server, *(ratio(_values(run, name, server, key), _theirs(run, name, key)) for key in TITLES)]
        for name, servers in run["rounds"].items()
        for server in (CORGI, CORGI_THREE)
        if server in servers
    ]
    return [
        f"{_label(run)}:",
        aligned([["Client", "Server", *TITLES.values()], *figures]),
        RATIOS,
        aligned([["Client", "Server", *TITLES.values()], *ratios]),
    ]


def _label(run: Run) -> str:
    versions, day, cores = run["versions"], run["began"][:10], run["machine"]["cores"]
    python = run["machine"]["python"]
    sides = f"Corgi {versions[CORGI]} against Redis {versions[REDIS]}"
    return f"{sides}, in one run on {day}, with the server and the clients on {cores} cores and Python {python}"


def _on_corgi(run: Run) -> list[str]:
    return [name for name, servers in run["rounds"].items() if CORGI_THREE in servers]


def _values(run: Run, name: str, server: str, key: str) -> list[float]:
    return [figures[key] for figures in run["rounds"][name].get(server, ()) if key in figures]


def _theirs(run: Run, name: str, key: str) -> list[float]:
    """Return the figures with which a client is compared. The SDK has no version for Redis."""
    if name == BLOCKING_SDK:
        return _values(run, SDK, CORGI, key)
    if name != SDK:
        return _values(run, name, REDIS, key)
    peers = [_values(run, peer, REDIS, key) for peer in run["rounds"] if list(run["rounds"][peer]) == [REDIS]]
    best = max if key in RATES else min
    return best(filter(None, peers), key=statistics.median, default=[])


def _median(values: Sequence[float]) -> str:
    return shown(statistics.median(values)) if values else NOTHING
