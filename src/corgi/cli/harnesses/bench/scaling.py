"""The benchmark of clusters that grow and shrink."""

import tempfile
from dataclasses import asdict
from pathlib import Path

from corgi.base.errors import CorgiError
from corgi.base.limits import MIB
from corgi.cli.connection import run
from corgi.cli.exit_codes import Exit
from corgi.cli.harnesses.bench.common import Folder, Size, check_integrity, flat
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import say
lazy from corgi.lab.bench.growth import ROWS, GrowthOptions
lazy from corgi.lab.bench.target import file_system


def growth(
    *,
    rows: str = "cpu,flood,idle,room,resize,repair",
    rate: int = 20_000,
    size: Size = 100,
    seconds: float = 15.0,
    megabytes: int | None = None,
    move_bytes_per_s: int = 32 * MIB,
    publishes: int = 400,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """Measure how the cluster scales, and how replica moves affect publishers.

    Each row starts up to nine node processes and takes a minute or two.

    cpu     CPU time per million messages on 3, 5 and 7 nodes
    flood   the same at full speed
    idle    CPU time of an idle node in clusters of 3 and 9
    room    memory and disk use per node (needs 10 GB of disk by default)
    resize  3 to 6 to 3 nodes under load, with leaders killed
    repair  one of 4 nodes fails permanently

    Example: corgi bench growth --rows cpu,resize

    JSON: {"bench", "options", "target", "rows": {name: results}}

    Parameters
    ----------
    rows
        Comma-separated rows to measure.
    rate
        Messages per second in the cpu row.
    seconds
        How long to sample CPU time, and latency before a node fails.
    megabytes
        Data to store first, on three replicas. Default: 3000 for room, 400 for flood, resize and repair.
    move_bytes_per_s
        The rate limit for incoming replica moves, per node.
    publishes
        Single messages per second whose latency resize and repair report.
    """
    options = GrowthOptions(dir, rate, size, seconds, megabytes, move_bytes_per_s, publishes)
    options.check()
    names = [name.strip() for name in rows.split(",")]
    if unknown := [name for name in names if name not in ROWS]:
        raise CorgiError("invalid-argument", f"unknown row {unknown[0]!r}", hint="use one of " + ", ".join(ROWS))
    if dir is not None and not dir.is_dir():
        raise CorgiError("invalid-argument", f"{dir} is not a folder", hint="pass an existing folder to --dir")
    found = {}
    for name in names:
        say(f"measuring {name} …")
        found[name] = run(ROWS[name](options))
        if output != "json":
            print_table(("figure", ">value"), flat(found[name]), title=f"growth {name}")
    if output == "json":
        shown = {key: value for key, value in asdict(options).items() if key != "folder"}
        target = {"file_system": file_system(dir or Path(tempfile.gettempdir()))}
        print_json({"bench": "growth", "options": shown, "target": target, "rows": found})
    check_integrity(list(found.values()))
    return Exit.OK
