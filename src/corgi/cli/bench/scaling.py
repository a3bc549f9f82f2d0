"""The measurement of ``corgi bench`` around clusters that grow and shrink."""

from __future__ import annotations

import tempfile
from dataclasses import asdict
from pathlib import Path

from corgi.base.errors import CorgiError
from corgi.base.limits import MIB
from corgi.cli.bench.common import Folder, Size, complain_of_spoiled, flat
from corgi.cli.connection import run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import say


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
    """What more nodes cost and bring, and what publishers notice of moves.

    Each row starts up to nine node processes, and takes a minute or two.

    Example: corgi bench growth --rows cpu,resize

    JSON: {"bench", "options", "target", "rows": {name: its figures}}

    Parameters
    ----------
    rows
        cpu: of 3, 5 and 7 nodes for a million messages. flood: the same at
        full speed. idle: of a node among 3 and 9.
        room: its memory and disk. resize: 3 to 6 to 3 nodes under load,
        with leaders killed. repair: one of 4 nodes dies for good.
    rate
        Messages a second, in the row cpu.
    seconds
        For how long CPU time is taken, and latency before a node dies.
    megabytes
        Stored first, on three replicas; by default 3000 for room, and 400 for
        flood, resize and repair.
    move_bytes_per_s
        What a node takes in of groups that move to it.
    publishes
        Single messages a second, whose waits resize and repair tell.
    """
    from corgi.bench.growth import ROWS, GrowthOptions
    from corgi.bench.target import file_system

    options = GrowthOptions(dir, rate, size, seconds, megabytes, move_bytes_per_s, publishes)
    options.check()
    names = [name.strip() for name in rows.split(",")]
    if unknown := [name for name in names if name not in ROWS]:
        raise CorgiError("invalid-argument", f"there is no row {unknown[0]!r}", hint="there are " + ", ".join(ROWS))
    if dir is not None and not dir.is_dir():
        raise CorgiError("invalid-argument", f"{dir} is no folder", hint="name one that is there: --dir")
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
    complain_of_spoiled(list(found.values()))
    return Exit.OK
