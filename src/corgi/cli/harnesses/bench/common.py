"""Options, repetition and reporting shared by the ``corgi bench`` commands."""

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import endpoint_of, run
from corgi.cli.connection_options import GIVEN
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import say
lazy from corgi.lab.bench.chart import Chart as Picture
lazy from corgi.lab.bench.chart import draw
lazy from corgi.lab.bench.target import Target, TargetOptions, median_of, target

REPEAT_MAX = 1_000

Repeat = Annotated[int, Parameter(help="The number of runs. Medians are shown.")]
Cluster = Annotated[
    str | None,
    Parameter(name=("--cluster", "-c"), show_default=False, help="Use this cluster instead of starting one."),
]
Folder = Annotated[
    Path | None, Parameter(name="--dir", show_default=False, help="The nodes' data folder. Default: a temporary one.")
]
Chart = Annotated[Path | None, Parameter(show_default=False, help="Write an SVG chart of the medians to this file.")]
Partitions = Annotated[int, Parameter(help="The topic's partition count.")]
Durability = Annotated[Literal["fsync", "memory"], Parameter(help="The topic's durability.")]
Size = Annotated[int, Parameter(help="Message size in bytes. Values are random and incompressible.")]


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class Runs:
    """How often and where a benchmark runs, and how it reports."""

    repeat: Repeat = 1
    cluster: Cluster = None
    dir: Folder = None
    output: OutputOption = "table"


ONCE = Runs()


class Figure(NamedTuple):
    """A reported value: its label, the histogram it belongs to, and its key there."""

    name: str
    of: str
    key: str
    drawn: bool = True


LATENCY = (
    Figure("p50", "latency", "p50_ms"),
    Figure("p90", "latency", "p90_ms"),
    Figure("p99", "latency", "p99_ms"),
    Figure("max", "latency", "max_ms", drawn=False),
)


def rate_of(text: str) -> float:
    """Raises CorgiError "invalid-argument"."""
    try:
        return float(text)
    except ValueError:
        raise CorgiError("invalid-argument", f"{text.strip()!r} is not a rate") from None


def compare(
    name: str,
    axis: str,
    kinds: list[str],
    measure: Callable[[Target, str], Coroutine[Any, Any, dict[str, Any]]],
    repeat: int,
    cluster: str | None,
    folder: Path | None,
    output: str,
    chart: Path | None,
    *,
    x_title: str,
    shown: dict[str, Any],
    lines: bool = True,
    figures: Sequence[Figure] = LATENCY,
    title: str = "",
) -> int:
    """Run several variants in turn on one cluster, and report their latencies as a table and optional chart."""
    check_repeat(repeat)
    runs: list[dict[str, Any]] = []
    with target(TargetOptions(_given(cluster), folder)) as cluster_under_test:
        described = cluster_under_test.describe()
        for number in range(repeat):
            runs += [{axis: kind, **run(measure(cluster_under_test, kind))} for kind in kinds]
            say(f"round {number + 1} of {repeat} is done")
    medians = []
    for kind in kinds:
        of_kind = [{key: value for key, value in run_.items() if key != axis} for run_ in runs if run_[axis] == kind]
        medians.append({axis: kind, **median_of(of_kind)})
    if chart is not None:
        series = {f.name: [median[f.of][f.key] for median in medians] for f in figures if f.drawn}
        subtitle = f"{described['cluster']}; medians of {repeat}; {format_options(shown)}"
        picture = Picture(title or f"Echo latency by {axis}", subtitle, x_title, "ms", kinds, series, lines)
        try:
            chart.write_text(draw(picture), encoding="utf-8")
        except OSError as error:
            raise CorgiError("output-failed", f"{chart} cannot be written: {error.strerror}") from None
    if output == "json":
        print_json({"bench": name, "options": shown, "target": described, "runs": runs, "medians": medians})
    else:
        per_s = ("records_per_s",) if "records_per_s" in medians[0] else ()
        heads = [f">{figure.name}{'' if number else ' ms'}" for number, figure in enumerate(figures)]
        rows = []
        for median in medians:
            row = [median[key] for key in per_s] + [median[figure.of][figure.key] for figure in figures]
            rows.append([median[axis], *(f"{number:,}" for number in row)])
        print_table((axis, *(">per second" for _ in per_s), *heads), rows)
    check_integrity(runs)
    return Exit.OK


def report(
    name: str,
    options: dict[str, Any],
    measure: Callable[[Target], Coroutine[Any, Any, dict[str, Any]]],
    how: Runs,
    *,
    suspicion_ms: int = 150,
) -> int:
    """Run a benchmark on one cluster and print the result."""
    check_repeat(how.repeat)
    where = TargetOptions(_given(how.cluster), how.dir, suspicion_ms=suspicion_ms)
    runs: list[dict[str, Any]] = []
    with target(where) as cluster_under_test:
        described = cluster_under_test.describe()
        if described.get("file_system") in ("tmpfs", "ramfs"):
            say("warning: the data folder is in memory, so the results exclude disk time; use --dir")
        for number in range(how.repeat):
            runs.append(run(measure(cluster_under_test)))
            if how.repeat > 1:
                say(f"run {number + 1} of {how.repeat} is done")
    median = median_of(runs)
    if how.output == "json":
        document = {"bench": name, "options": options, "target": described, "runs": runs, "median": median}
        print_json(document)
    else:
        print_table(("figure", ">value"), list(flat(median)), title=f"{name} {format_options(options)}")
    check_integrity(runs)
    return Exit.OK


def check_repeat(repeat: int) -> None:
    """Raises CorgiError "invalid-argument"."""
    if not 1 <= repeat <= REPEAT_MAX:
        raise CorgiError("invalid-argument", f"--repeat {repeat}: expected 1 to {REPEAT_MAX}")


def check_integrity(runs: list[dict[str, Any]]) -> None:
    """Raise CorgiError "invariant-failed" if any record was lost, duplicated, reordered or unexpected."""
    spoiled = [key for run_ in runs for key in ("lost", "duplicated", "reordered", "strange") if run_.get(key)]
    if spoiled:
        raise CorgiError("invariant-failed", f"records were {', '.join(sorted(set(spoiled)))}")


def flat(figures: dict[str, Any], prefix: str = "") -> list[tuple[str, object]]:
    """Flatten nested results into table rows."""
    rows: list[tuple[str, object]] = []
    for key, value in figures.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            continue  # individual runs appear only in JSON
        if isinstance(value, dict):
            rows += flat(value, f"{prefix}{key} ")
        else:
            rows.append((f"{prefix}{key}", f"{value:,}" if isinstance(value, int | float) else value))
    return rows


def format_options(options: dict[str, Any]) -> str:
    """Format options as one line."""
    return " ".join(f"{key}={value}" for key, value in options.items())


def _given(cluster: str | None) -> str:
    """Return the URL of the cluster that the command line names, or "" to start a local one."""
    return endpoint_of(cluster).url() if cluster or GIVEN.get() else ""
