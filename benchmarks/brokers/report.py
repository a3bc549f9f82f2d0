"""Formats the results as Markdown tables and a chart.

It does no I/O and uses only the results document, which is also what ``--json`` writes.
"""

from __future__ import annotations

import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from corgi.bench.chart import Chart, draw

Document = Mapping[str, Any]
BEGIN, END = "<!-- figures of benchmarks/peers.py -->", "<!-- end of the figures -->"


class Figure(NamedTuple):
    """One table row. ``of`` aggregates the runs, and ``most`` means that higher is better."""

    key: str
    title: str
    of: Callable[[Sequence[float]], float] = statistics.median
    most: bool = False


FIGURES = (
    Figure("published_100", "publish 100 B, messages/s", most=True),
    Figure("published_1024", "publish 1 KiB, messages/s", most=True),
    Figure("read_100", "read a backlog of 100 B, messages/s", most=True),
    Figure("read_1024", "read a backlog of 1 KiB, messages/s", most=True),
    Figure("p50_ms", "acknowledged, one in flight: p50, ms"),
    Figure("p99_ms", "the same: p99, ms"),
    Figure("published_cpu_100", "CPU s of all nodes per million published, 100 B"),
    Figure("published_cpu_1024", "the same, 1 KiB"),
    Figure("read_cpu_1024", "CPU s of all nodes per million read, 1 KiB"),
    Figure("gap_ms", "no write for, leader killed (-9), ms"),
    Figure("gap_worst_ms", "the same, the longest of the runs", max),
    Figure("lost", "acknowledged and lost by it, messages", max),
)
SOURCES = {"gap_worst_ms": "gap_ms"}


def figures_table(document: Document) -> str:
    """Return the results table: a column per client, with each row's best value in bold and no empty rows."""
    peers = document["peers"]
    rows = [["median of the runs", *(peer["name"] for peer in peers)]]
    for figure in FIGURES:
        values = [_value(figure, peer["runs"]) for peer in peers]
        there = [value for value in values if value is not None]
        if there:
            best = shown(max(there) if figure.most else min(there))
            cells = ["–" if value is None else shown(value) for value in values]
            alike = len(cells) > 1 and set(cells) == {best}
            rows.append([figure.title, *(f"**{cell}**" if cell == best and not alike else cell for cell in cells)])
    return aligned(rows)


def _value(figure: Figure, runs: Mapping[str, Sequence[float]]) -> float | None:
    values = runs.get(SOURCES.get(figure.key, figure.key))
    return figure.of(values) if values else None


def shown(value: float) -> str:
    """Format a value with three significant digits."""
    if value >= 100:
        digits = len(str(int(value)))
        return f"{round(value, 3 - digits):,.0f}"
    return f"{value:.3g}"


def meanings_table(document: Document) -> str:
    """Return the table of versions, guarantees and settings."""
    rows = [["", "version", "client", "an acknowledged message is", "settings"]]
    for peer in document["peers"]:
        settings = ", ".join(peer["settings"])
        rows.append([peer["name"], peer["version"], peer["library"], peer["acknowledged"], settings])
    return aligned(rows)


def aligned(rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table with aligned columns: text to the left, numbers to the right."""
    columns = [_column(cells) for cells in zip(*rows, strict=True)]
    return "\n".join(f"| {' | '.join(line)} |" for line in zip(*columns, strict=True))


def _column(cells: Sequence[str]) -> list[str]:
    width = max(3, *map(len, cells))
    if all(re.match(r"[–*\d]", cell) for cell in cells[1:]):
        head, *rest = [cell.rjust(width) for cell in cells]
        return [head, "-" * (width - 1) + ":", *rest]
    head, *rest = [cell.ljust(width) for cell in cells]
    return [head, "-" * width, *rest]


def method(document: Document) -> str:
    """Return a paragraph that describes the date, the machine and the method."""
    machine, options = document["machine"], document["options"]
    rounds = max(len(peer["runs"].get(figure.key, [])) for peer in document["peers"] for figure in FIGURES)
    others = [value for peer in document["peers"] for value in peer["runs"].get("others", [])]
    busy = f"{statistics.median(others):.1f}, at most {max(others):.1f}" if others else "an unknown number of"
    return (
        f"{document['date']}, {machine['processor']}, {machine['cores']} cores, {machine['memory_gb']} GB, "
        f"{machine['system']}, {machine['file_system']}, Python {machine['python']}; {rounds} rounds of "
        f"{options['seconds']:g} s. Everything else kept {busy} cores busy meanwhile; "
        f"the disk took {machine['sync_ms']:g} ms to sync 4 KiB."
    )


def chart(document: Document) -> str:
    """Return an SVG chart of 1 KiB messages per second."""
    peers = [peer for peer in document["peers"] if peer["runs"].get("published_1024")]
    series = {
        name: [statistics.median(peer["runs"].get(key) or [0]) / 1000 for peer in peers]
        for name, key in (("published", "published_1024"), ("read", "read_1024"))
    }
    names = [peer["name"].replace("Corgi, librdkafka", "Corgi (Kafka)") for peer in peers]
    title, subtitle = "Messages of 1 KiB, one client process", f"three nodes on one machine, {document['date']}"
    return draw(Chart(title, subtitle, "", "thousands per second", names, series, lines=False))


def with_figures(text: str, document: Document, picture: str) -> str:
    """Return ``text`` with the section between the two markers replaced, or appended if there is none."""
    parts = [
        BEGIN,
        method(document),
        figures_table(document),
        f"![Messages of 1 KiB per second]({picture})",
        meanings_table(document),
        *(f"Left out: {name}, {why}." for name, why in document["left_out"].items()),
        END,
    ]
    part = "\n\n".join(parts)
    before, found, rest = text.partition(BEGIN)
    if not found:
        return f"{text.rstrip()}\n\n{part}\n".lstrip()
    return before + part + rest.partition(END)[2]
