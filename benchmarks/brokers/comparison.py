"""The tables of the comparison with other brokers, from the contents of the results file. It does no I/O."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from benchmarks.brokers.cluster import TESTS
from benchmarks.brokers.report import FIGURES, NOTHING, Figure, aligned, ratio, round_ratios, shown, two_digits
from benchmarks.brokers.results import Results, Run, agree

CORGI, SAME_CLIENT, KAFKA = "Corgi", "Corgi, librdkafka", "Kafka"
UNSETTLED, ONE_RUN = "†", "‡"
NOTES = {
    ";": "Two figures are those of two runs whose ratios differ by more than 20 %.",
    UNSETTLED: f"{UNSETTLED} A broker's warm-up reached its limit before it settled.",
    ONE_RUN: f"{ONE_RUN} Only one run measured this.",
}
REPLACED_BY = {"p50_ms": "awaited_p50_ms", "p99_ms": "awaited_p99_ms"}  # rows of the earlier comparison

Rounds = Sequence[float | None]


class Pair(NamedTuple):
    """The names of the clients in the numerator and the denominator of a ratio."""

    ours: str
    theirs: str


class Sample(NamedTuple):
    """One figure of one run, for both clients of a pair."""

    ours: Rounds
    theirs: Rounds
    settled: bool


def _pairs(run: Run) -> list[Pair]:
    clients = run["clients"]
    if KAFKA in clients:
        return [Pair(SAME_CLIENT, KAFKA)]
    return [Pair(name, CORGI) if clients[name]["variant"] else Pair(CORGI, name) for name in clients if name != CORGI]


def _samples(runs: Sequence[Run], pair: Pair, key: str) -> list[Sample]:
    """Return the runs in which both sides have the figure. Jobs have no librdkafka figure, so they use the SDK's."""
    samples = []
    for run in runs:
        ours, theirs = (run["clients"][name] for name in pair)
        if key not in ours["rounds"] and pair.ours == SAME_CLIENT and "job" in key:
            ours = run["clients"][CORGI]
        if key in ours["rounds"] and key in theirs["rounds"]:
            warm_ups = [*ours["warm_ups"].values(), *theirs["warm_ups"].values()]
            relevant = [warm_up for warm_up in warm_ups if any(key in figures for figures in warm_up["rounds"])]
            settled = all(warm_up["settled"] for warm_up in relevant)
            samples.append(Sample(ours["rounds"][key], theirs["rounds"][key], settled))
    return samples


def _value(figure: Figure, rounds: Iterable[float | None]) -> str:
    values = [value for value in rounds if value is not None]
    return shown(figure.of(values)) if values else NOTHING


def _cells(figure: Figure, samples: Sequence[Sample]) -> list[str]:
    """Return both sides' figures, the ratio, and which side is ahead: of all rounds, or of each run if they differ."""
    ratios = [round_ratios(sample.ours, sample.theirs) for sample in samples]
    medians = [statistics.median(values) for values in ratios if values]
    groups = [[sample] for sample in samples]
    if not medians or agree(medians):
        groups = [list(samples)]
        medians = [statistics.median(value for values in ratios for value in values)] if medians else []
    ours = "; ".join(_value(figure, (value for sample in group for value in sample.ours)) for group in groups)
    theirs = "; ".join(_value(figure, (value for sample in group for value in sample.theirs)) for group in groups)
    if figure.of is max or not medians:
        return [ours, theirs, NOTHING, ""]
    text = "; ".join(map(two_digits, medians))
    if not all(sample.settled for sample in samples):
        text += f" {UNSETTLED}"
    if len(samples) == 1:
        text += f" {ONE_RUN}"
    return [ours, theirs, text, "; ".join(dict.fromkeys(_verdict(figure, median) for median in medians))]


def _verdict(figure: Figure, value: float) -> str:
    if figure.unit == "cores":
        return ""
    if 1 / 1.1 <= value <= 1.1:
        return "level"
    return "ahead" if (value > 1) == figure.higher else "behind"


def _ratio_table(runs: Sequence[Run], pair: Pair, figures: Iterable[Figure]) -> list[str]:
    """Return a table with the notes that it needs, or nothing if it has no rows."""
    rows = [
        [f"{figure.title} ({figure.unit})", *_cells(figure, samples)]
        for figure in figures
        if (samples := _samples(runs, pair, figure.key))
    ]
    if not rows:
        return []
    ours = CORGI if pair.ours == SAME_CLIENT else pair.ours
    notes = " ".join(note for mark, note in NOTES.items() if any(mark in row[3] for row in rows))
    return [aligned([["", ours, pair.theirs, "Ratio", f"{ours} is"], *rows]), *filter(None, [notes])]


def summary(run: Run) -> list[str]:
    """Return a line of progress output for each figure, with the range of the rounds' ratios."""
    lines = []
    for pair in _pairs(run):
        for figure in FIGURES:
            for sample in _samples([run], pair, figure.key):
                sides = f"{pair.ours} {_value(figure, sample.ours)}, {pair.theirs} {_value(figure, sample.theirs)}"
                mark = "" if sample.settled else ", warm-up not settled"
                lines.append(f"{figure.title} ({figure.unit}): {sides}: {ratio(sample.ours, sample.theirs)}{mark}")
    return lines


def _conditions_table(runs: Sequence[Run]) -> str:
    """Return, for each workload and run, the cold and the warm figure, and what else used the CPU."""
    head = ["Workload", "Run", "Client", "Cold round", "Recorded rounds", "Warm-up rounds", "Settled"]
    rows = [[*head, "Compiling, cold (%)", "Compiling, recorded (%)", "Idle cluster (cores)"]]
    for test, workload in TESTS.items():
        figure = next(figure for figure in FIGURES if figure.key == workload.gauge)
        for number, run in enumerate(runs, 1):
            for name, client in run["clients"].items():
                if (warm_up := client["warm_ups"].get(test)) is None:
                    continue
                cold, rounds = warm_up["rounds"][0], client["rounds"]
                cells = [
                    _value(figure, [cold.get(figure.key)]),
                    ", ".join(_value(figure, [value]) for value in rounds.get(figure.key, [None])),
                    str(len(warm_up["rounds"])),
                    "yes" if warm_up["settled"] else "no",
                    _median([cold.get("compiling")], 100, 0),
                    _median(rounds.get(f"{test}.compiling", ()), 100, 0),
                    _median(rounds.get(f"{test}.neighbour", ()), 1, 2),
                ]
                rows.append([f"{figure.title} ({figure.unit})", str(number), name, *cells])
    return aligned(rows) if len(rows) > 1 else ""


def _median(rounds: Rounds, factor: int, decimals: int) -> str:
    values = [value for value in rounds if value is not None]
    return f"{factor * statistics.median(values):.{decimals}f}" if values else NOTHING


def _meanings_table(run: Run) -> str:
    rows = [["", "version", "client", "an acknowledged message is", "settings"]]
    for name, client in run["clients"].items():
        if client["rounds"]:
            settings = ", ".join(client["settings"])
            rows.append([name, client["version"], client["library"], client["acknowledged"], settings])
    return aligned(rows)


def _label(runs: Sequence[Run]) -> str:
    *_, (peer, client) = runs[-1]["clients"].items()
    against = "its options" if client["variant"] else f"{peer} {client['version']}"
    dates = " and ".join(dict.fromkeys(run["began"].split()[0] for run in runs))
    count = "One run" if len(runs) == 1 else "Two runs"
    return f"{count} of Corgi {runs[-1]['clients'][CORGI]['version']} against {against}, on {dates}"


def _method(runs: Sequence[Run]) -> str:
    machine = runs[-1]["machine"]
    text = (
        f"{_label(runs)}: {machine['processor']}, {machine['cores']} cores, {machine['memory_gb']} GB, "
        f"{machine['system']}, {machine['file_system']}, Python {machine['python']}."
    )
    if bound := runs[-1]["bound"]:
        published, read, floor = (shown(bound[key][0]) for key in ("published_1024", "read_1024", "p50_ms"))
        text += f" The bare bound is {published} published and {read} read messages/s of 1 KiB, and {floor} ms for one."
    return text


def tables(runs: Sequence[Run]) -> list[str]:
    """Return the paragraphs with all figures of the runs against one peer."""
    ratios = [paragraph for pair in _pairs(runs[-1]) for paragraph in _ratio_table(runs, pair, FIGURES)]
    return list(filter(None, [*ratios, _method(runs), _conditions_table(runs), _meanings_table(runs[-1])]))


def page(results: Results) -> list[str]:
    """Return the paragraphs for the performance page."""
    paragraphs = [paragraph for runs in results["runs"].values() for paragraph in tables(runs)]
    return paragraphs or ["No run with this method is recorded."]


def headline(results: Results) -> list[str]:
    """Return the paragraphs for the README: a table for each peer, and the earlier figures that none replaces."""
    figures = [figure for figure in FIGURES if figure.headline]
    paragraphs = []
    measured = set()
    for runs in results["runs"].values():
        for pair in _pairs(runs[-1]):
            if pair.theirs != CORGI and (table := _ratio_table(runs, pair, figures)):
                paragraphs += [f"{_label(runs)} ({runs[-1]['machine']['processor']}):", *table]
                measured |= {(pair.theirs, figure.key) for figure in figures if _samples(runs, pair, figure.key)}
    return paragraphs + _earlier_table(results["earlier"], figures, measured)


def _earlier_table(earlier: Results, figures: Sequence[Figure], measured: set[tuple[str, str]]) -> list[str]:
    rows = []
    for figure in figures:
        medians = earlier["medians"].get(figure.key, {})
        cells = dict.fromkeys(earlier["peers"], NOTHING)
        for peer, value in earlier["ratios"].get(figure.key, {}).items():
            if not measured & {(peer, figure.key), (peer, REPLACED_BY.get(figure.key))}:
                cells[peer] = f"{shown(medians[peer])} ({two_digits(value)})"
        if set(cells.values()) != {NOTHING}:
            same_client = medians.get(SAME_CLIENT) if cells[KAFKA] != NOTHING else None
            ours = [_value(figure, [value]) for value in (medians.get(CORGI), same_client)]
            rows.append(
                [f"{figure.title} ({figure.unit})", "higher" if figure.higher else "lower", *ours, *cells.values()]
            )
    return [earlier["label"], aligned([["", "Better", CORGI, SAME_CLIENT, *earlier["peers"]], *rows])] if rows else []
