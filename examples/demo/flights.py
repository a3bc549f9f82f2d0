"""January 2013 in ten seconds: 27,004 real flights through three nodes, one of which is killed halfway.

`make demo` runs it. It starts three node processes, publishes every flight with its aircraft as the key, and consumes
the flights as they arrive. Halfway it kills the busiest leader with SIGKILL, and restarts it later. It then verifies
every record and the order for each aircraft, and exits with 1 if anything is wrong.
"""

import argparse
import asyncio
import json
import sys
import tempfile
from pathlib import Path

import uvloop
from demo_cluster import DemoCluster
from journey import PARTITIONS, Journey, Plan, travel
from rich.console import Console
from rich.panel import Panel
from rich.table import Table

from corgi import CorgiError
from corgi.server.local import LocalOptions

NODES = 3


def main() -> int:
    """Run the demo and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=10.0, help="how long publishing lasts (default: 10)")
    parser.add_argument("--flights", type=int, default=0, help="number of flights (default: all)")
    parser.add_argument("--calm", action="store_true", help="do not kill a node")
    parser.add_argument("--output", choices=("table", "json"), default="table")
    given = parser.parse_args()
    if not 0.1 <= given.seconds <= 3600 or given.flights < 0:
        parser.error("--seconds is 0.1 to 3600, --flights 0 or more")
    plan = Plan(seconds=given.seconds, flights=given.flights, kill=not given.calm)
    console = Console(stderr=True, highlight=False)
    console.print(
        f"Starting {NODES} nodes, each a process of its own, with fdatasync on a majority before every answer …"
    )
    try:
        journey = run(plan, console)
    except CorgiError as error:
        console.print(f"[bold red]error:[/] {error.message} [{error.code}]", markup=True)
        console.print(f"hint: {error.hint}", markup=False)
        return 1
    if given.output == "json":
        print(json.dumps(journey.document()))
    else:
        show(journey)
    return 0 if journey.fine else 1


def run(plan: Plan, console: Console) -> Journey:
    """Run the demo on a temporary cluster."""
    with (
        tempfile.TemporaryDirectory(prefix="corgi-demo-") as folder,
        DemoCluster(LocalOptions(folder=Path(folder), nodes=NODES)) as cluster,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        return runner.run(travel(cluster, plan, console))


def show(journey: Journey) -> None:
    """Print the result as a table."""
    facts = journey.document()
    verdict = journey.verdict
    table = Table(box=None, show_header=False, pad_edge=False)
    table.add_column(style="dim")
    table.add_column(justify="right", style="bold")
    table.add_column(style="dim")

    def row(what: str, figure: object, unit: str = "", *, bad: bool = False) -> None:
        table.add_row(what, f"[red]{figure}[/]" if bad else str(figure), unit)

    row("records", f"{facts['records']:,}", f"flights of {facts['aircraft']:,} aircraft, in {PARTITIONS} partitions")
    row("rate", f"{facts['records_per_s']:,.0f}", "per second, paced")
    row(
        "acknowledged",
        f"{facts['acknowledgement']['p50_ms']:.1f}",
        f"ms p50, {facts['acknowledgement']['p99_ms']:.1f} ms p99",
    )
    row(
        "delivered",
        f"{facts['delivery']['p50_ms']:.1f}",
        f"ms p50, {facts['delivery']['p99_ms']:.1f} ms p99, from the scheduled time",
    )
    row("write gap before the kill", f"{facts['gap_before_ms']:.1f}", "ms, the longest wait of any partition")
    if journey.victim:
        row(
            "write gap during the kill",
            f"{facts['gap_during_ms']:.1f}",
            f"ms; node {journey.victim} led {facts['groups_led']} groups",
        )
    row("lost", verdict.lost, "", bad=verdict.lost > 0)
    row("duplicated", verdict.duplicated, "", bad=verdict.duplicated > 0)
    row("reordered", verdict.reordered, "checked aircraft by aircraft", bad=verdict.reordered > 0)
    row("damaged", verdict.strange, "compared byte by byte", bad=verdict.strange > 0)
    title = "[bold green]Every flight arrived, once, in order" if journey.fine else "[bold red]Something is wrong"
    Console(highlight=False).print(Panel(table, title=title, title_align="left", expand=False, padding=(1, 2)))
    for complaint in journey.complaints:
        Console(stderr=True, highlight=False).print(f"wrong: {complaint}", markup=False)


if __name__ == "__main__":
    sys.exit(main())
