"""The tables of the comparison with another broker, from one run. It does no I/O.

A run is the content of the results file. The tables show medians; its rounds and warm-ups stay in that file.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from benchmarks.brokers.report import FIGURES, NOTHING, Figure, aligned, ratio, shown, two_digits
from benchmarks.brokers.results import Run

CORGI, SAME_CLIENT, KAFKA = "Corgi", "Corgi, librdkafka", "Kafka"
HEADLINE = tuple(figure for figure in FIGURES if figure.headline)
MARGIN = 1.25  # rounds vary by this much, so a smaller difference does not rank the brokers
NODES_MIN = 3
NODE_BUSY_MAX = 0.5  # of its one core

Rounds = Sequence[float | None]


class Pair(NamedTuple):
    """The names of the clients in the numerator and the denominator of a ratio."""

    ours: str
    theirs: str


class Row(NamedTuple):
    """The rounds of one figure, for both clients of a pair. ``cold`` names the clients that had not warmed up."""

    figure: Figure
    ours: Rounds
    theirs: Rounds
    cold: Sequence[str]

    @property
    def values(self) -> tuple[float, float]:
        return self.figure.of(_measured(self.ours)), self.figure.of(_measured(self.theirs))

    @property
    def winner(self) -> str | None:
        """The broker whose figure is better by more than the margin, in a run against Kafka."""
        ours, theirs = self.values
        if max(ours, theirs) <= min(ours, theirs) * MARGIN:
            return None
        return CORGI if (ours > theirs) == self.figure.higher else KAFKA


class Load(NamedTuple):
    """An example for sizing a cluster. ``costs`` are the figures that add up to its broker CPU time."""

    title: str
    per_s: int
    costs: Sequence[str]


LOADS = (
    Load("Messages of 1 KiB, 100,000/s", 100_000, ("published_cpu_1024", "read_cpu_1024")),
    Load("Jobs without keys, 100,000/s", 100_000, ("job_cpu",)),
    Load("Jobs with ordered keys, 100,000/s", 100_000, ("keyed_job_cpu",)),
)
AGAINST_KAFKA = Pair(SAME_CLIENT, KAFKA)


def headline(run: Run) -> list[str]:
    """Return the README's paragraphs for a run against Kafka."""
    rows = _rows(run, AGAINST_KAFKA, HEADLINE)
    cells = [[_title(row.figure), *map(shown, row.values), "SDK" if row.figure.sdk else "librdkafka"] for row in rows]
    machine = run["machine"]
    notes = [_ranking(rows), *_incomplete_notes(run)]
    return [
        f"{_label(run)}, with all nodes and the client on {machine['cores']} cores and Python {machine['python']}:",
        aligned([["", CORGI, KAFKA, "Corgi's client"], *cells]),
        "\n".join(filter(None, notes)),
    ]


def page(run: Run) -> list[str]:
    """Return the performance page's paragraphs for a run against Kafka."""
    return [*tables(run), *_incomplete_notes(run), *_sizing(run)]


def tables(run: Run) -> list[str]:
    """Return the paragraphs with all figures of a run against any peer."""
    paragraphs = [_conditions(run)]
    for pair in _pairs(run):
        rows = _rows(run, pair, FIGURES)
        cells = [[_title(row.figure), *map(shown, row.values), _ratio_of_values(row)] for row in rows]
        paragraphs += [aligned([["", _broker(pair.ours), pair.theirs, "Ratio"], *cells]), _cold_note(rows)]
    return list(filter(None, [*paragraphs, _bound(run), _settings_table(run)]))


def summary(run: Run) -> list[str]:
    """Return a line of progress output for each figure, with the range of the rounds' ratios."""
    lines = []
    for pair in _pairs(run):
        for row in _rows(run, pair, FIGURES):
            ours, theirs = map(shown, row.values)
            sides = f"{_broker(pair.ours)} {ours}, {pair.theirs} {theirs}"
            lines.append(f"{_title(row.figure)}: {sides}: {ratio(row.ours, row.theirs)}")
    return lines


def missing(run: Run) -> list[str]:
    """Return the titles of the README's rows that a run against Kafka has not measured."""
    return [figure.title for figure in HEADLINE if not _rows(run, AGAINST_KAFKA, [figure])]


def _pairs(run: Run) -> list[Pair]:
    clients = run["clients"]
    if KAFKA in clients:
        return [AGAINST_KAFKA]
    return [Pair(name, CORGI) if clients[name]["variant"] else Pair(CORGI, name) for name in clients if name != CORGI]


def _rows(run: Run, pair: Pair, figures: Iterable[Figure]) -> list[Row]:
    """Return a row for each figure that both sides have."""
    rows = []
    for figure in figures:
        names = pair
        if figure.sdk and pair == AGAINST_KAFKA:
            names = Pair(CORGI, KAFKA)
        ours, theirs = (run["clients"][name]["rounds"].get(figure.key, ()) for name in names)
        if _measured(ours) and _measured(theirs):
            cold = [_broker(name) for name in names if _was_cold(run["clients"][name], figure.key)]
            rows.append(Row(figure, ours, theirs, cold))
    return rows


def _measured(rounds: Rounds) -> list[float]:
    return [value for value in rounds if value is not None]


def _was_cold(client: Mapping[str, Any], key: str) -> bool:
    """Return whether the warm-up for a figure ended before its rounds agreed."""
    unfinished = [warm_up for warm_up in client["warm_ups"].values() if not warm_up["settled"]]
    return any(key in figures for warm_up in unfinished for figures in warm_up["rounds"])


def _broker(client: str) -> str:
    return CORGI if client == SAME_CLIENT else client


def _title(figure: Figure) -> str:
    return f"{figure.title} ({figure.unit})"


def _ratio_of_values(row: Row) -> str:
    ours, theirs = row.values
    return two_digits(ours / theirs) if theirs else NOTHING


def _listed(titles: Iterable[str]) -> str:
    return "; ".join(title[0].lower() + title[1:] for title in titles)


def _ranking(rows: Sequence[Row]) -> str:
    """Return one sentence that names the differences above the margin."""
    wins = {name: dict.fromkeys(row.figure.headline for row in rows if row.winner == name) for name in (KAFKA, CORGI)}
    clauses = [f"{broker} has the better {' and '.join(figures)}" for broker, figures in wins.items() if figures]
    if not clauses:
        return "No figure differs by more than a quarter, which is how much the rounds vary."
    return f"Counting only differences above a quarter, {', and '.join(clauses)}."


def _cold_note(rows: Sequence[Row]) -> str:
    cold = sorted({name for row in rows for name in row.cold})
    if not cold:
        return ""
    return f"Some figures of {' and '.join(cold)} still varied at the end of the warm-up."


def _incomplete_notes(run: Run) -> list[str]:
    """Return notes on missing figures. A ``note`` is added to the results file by hand, and ends with its run."""
    notes = []
    if titles := missing(run):
        notes.append(f"This run did not measure: {_listed(titles)}.")
    if "note" in run:
        notes.append(run["note"])
    return notes


def _label(run: Run) -> str:
    *_, (peer, client) = run["clients"].items()
    against = "its options" if client["variant"] else f"{peer} {client['version']}"
    return f"Corgi {run['clients'][CORGI]['version']} against {against}, in one run on {run['began'].split()[0]}"


def _conditions(run: Run) -> str:
    machine = run["machine"]
    return (
        f"{_label(run)}: {machine['processor']}, {machine['cores']} cores, {machine['memory_gb']} GB, "
        f"{machine['system']}, {machine['file_system']}, Python {machine['python']}."
    )


def _bound(run: Run) -> str:
    if not run["bound"]:
        return ""
    published, read, floor = (shown(run["bound"][key][0]) for key in ("published_1024", "read_1024", "p50_ms"))
    return (
        f"Without a broker, this machine stores {published} and reads {read} messages/s of 1 KiB, "
        f"and stores a single message in {floor} ms. That is the *bare bound*."
    )


def _settings_table(run: Run) -> str:
    rows = [["", "Client", "An acknowledged message is", "Settings"]]
    for name, client in run["clients"].items():
        if client["rounds"]:
            rows.append([name, client["library"], client["acknowledged"], ", ".join(client["settings"])])
    return aligned(rows)


def _sizing(run: Run) -> list[str]:
    """Return the paragraphs that turn the run's CPU times into numbers of nodes."""
    cpu_us = {row.figure.key: row.values[0] for row in _rows(run, AGAINST_KAFKA, FIGURES)}
    rows = [["Load", "Broker CPU for each (µs)", "Busy cores", "Node processes"]]
    for load in LOADS:
        if all(key in cpu_us for key in load.costs):
            each_us = sum(cpu_us[key] for key in load.costs)
            cores = load.per_s * each_us / 1e6
            nodes = max(NODES_MIN, math.ceil(cores / NODE_BUSY_MAX))
            rows.append([load.title, shown(each_us), shown(cores), str(nodes)])
    if len(rows) == 1:
        return []
    return ["These [sizes of clusters](#size-a-cluster) are calculated from the CPU times above:", aligned(rows)]
