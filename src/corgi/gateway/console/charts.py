"""The geometry of the SVG charts. Coordinates run from 0 to 100 on both axes, so that a chart fits any size."""

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

from corgi.gateway.console.formats import compact, duration, rate
from corgi.gateway.console.series import Point, Series

WINDOWS = {"5m": 300.0, "1h": 3_600.0, "6h": 21_600.0}
SPANS_S = (60.0, 120.0, 300.0, 600.0, 1_800.0, 3_600.0, 7_200.0, 21_600.0)
TIME_SCALES_S = (2, 4, 10, 20, 40, 60, 120, 240, 600, 1_200, 2_400, 3_600, 7_200, 14_400, 43_200, 86_400)
READOUTS = 60
GAP_S = 150.0  # a line is interrupted where no samples were taken


class Line(NamedTuple):
    """One series as SVG paths."""

    name: str
    stroke: str
    fill: str
    last: str


class Chart(NamedTuple):
    """A line chart. ``readouts`` holds the text for each of equally wide columns."""

    lines: list[Line]
    y_labels: tuple[str, str, str]  # from the top
    x_labels: tuple[str, str, str]
    readouts: list[str]
    ready: bool


def chart(series: Sequence[tuple[str, Series]], now: float, window_s: float, *, seconds: bool = False) -> Chart:
    """Lay out the last ``window_s`` of the series. A shorter history is stretched."""
    data = [(name, one.since(now - window_s)) for name, one in series]
    age_s = max((now - points[0][0] for _, points in data if points), default=0.0)
    span_s = next((span for span in SPANS_S if span >= age_s), window_s)
    top = _ceiling(max((value for _, points in data for _, value in points), default=0.0), seconds=seconds)
    show: Callable[[float], str] = duration if seconds else rate
    axis: Callable[[float], str] = duration if seconds else compact
    lines = [
        Line(name, *_paths(points, now - span_s, span_s, top), show(points[-1][1]) if points else "")
        for name, points in data
    ]
    columns: list[dict[str, str]] = [{} for _ in range(READOUTS)]
    for name, points in data:
        for at, value in points:
            columns[min(int((at - now + span_s) / span_s * READOUTS), READOUTS - 1)][name] = show(value)
    for previous, column in pairwise(columns):
        column.update({} if column else previous)
    readouts = [
        f"{duration(span_s * (READOUTS - at) / READOUTS)} ago: " + ", ".join(f"{n} {v}" for n, v in column.items())
        if column
        else ""
        for at, column in enumerate(columns)
    ]
    x_labels = (f"{duration(span_s)} ago", f"{duration(span_s / 2)} ago", "now")
    return Chart(lines, (axis(top), axis(top / 2), "0"), x_labels, readouts, any(len(p) > 1 for _, p in data))


def sparkline(series: Series | None, now: float, floor: float = 1.0) -> Line:
    """Lay out up to five minutes without axes. Values far below ``floor`` stay flat."""
    points = series.since(now - WINDOWS["5m"]) if series is not None else []
    if len(points) < 2:
        return Line("", "", "", "")
    points = points[:: -max(len(points) // 40, 1)][::-1]
    top = max(floor, *[value for _, value in points]) * 1.1
    return Line("", *_paths(points, points[0][0], points[-1][0] - points[0][0], top), "")


def _ceiling(value: float, *, seconds: bool) -> float:
    """Return a round number that is not below ``value``, and whose half is round too."""
    if seconds:
        return next((scale for scale in TIME_SCALES_S if scale >= value), math.ceil(value / 172_800) * 172_800)
    magnitude = 10.0 ** math.floor(math.log10(max(value, 1.0)))
    return next(step * magnitude for step in (1, 2, 3, 4, 6, 8, 10) if step * magnitude >= value)


def _paths(points: list[Point], start: float, span_s: float, top: float) -> tuple[str, str]:
    runs: list[list[tuple[float, float]]] = []
    previous = -math.inf
    for at, value in points:
        if at - previous > GAP_S:
            runs.append([])
        previous = at
        runs[-1].append(((at - start) / span_s * 100, 100 - value / top * 100))
    strokes = ["M" + "L".join([f"{x:.1f} {y:.1f}" for x, y in run]) for run in runs]
    return "".join(strokes), "".join(f"{d}V100H{run[0][0]:.1f}Z" for d, run in zip(strokes, runs, strict=True))
