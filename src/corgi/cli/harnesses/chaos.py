"""``corgi chaos``: fault injection against a cluster of real processes."""

import contextlib
import json
import secrets
import signal
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Literal
lazy import asyncio

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import run as run_coroutine
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import printable, say
lazy from corgi.cli.harnesses.check import show
lazy from corgi.lab.chaos.conductor import ChaosOptions, Run, remove_data, run_chaos
lazy from corgi.lab.chaos.faults import KINDS
lazy from corgi.lab.chaos.lasting_kinds import LASTING_KINDS
lazy from corgi.lab.chaos.namespaces import chosen
lazy from corgi.lab.chaos.report import KindFigures, described, figures
lazy from corgi.lab.chaos.timeline import timeline

SEEDS = 1_000_000


def chaos(
    *,
    seed: int | None = None,
    minutes: float | None = None,
    seconds: float | None = None,
    faults: str = "",
    nodes: int = 3,
    partitions: int = 8,
    rate: float = 50.0,
    write_gap_ms: int | None = None,
    network: Literal["auto", "namespaces", "proxies"] = "auto",
    cluster_init: Annotated[bool, Parameter(negative=())] = False,
    dir: Path | None = None,
    output: OutputOption = "table",
) -> int:
    """Start a local cluster, inject faults, and verify the client history.

    Nodes, producers, consumers and admin clients run as separate processes. The
    seed determines a schedule of faults: killed and paused processes, broken and
    slow links, corrupt and lost disks. Afterwards the faults are healed, every
    node is read back, and the history is verified as by corgi check. Ctrl-C ends
    the faults early and still reports.

    Examples:

    corgi chaos
    corgi chaos --minutes 10 --seed 7
    corgi chaos --seconds 30 --faults kill,isolate,one-way
    corgi chaos --network namespaces --faults lossy-links,one-way
    corgi chaos --minutes 2 --faults lasting

    JSON: {"ok", "seed", "seconds", "nodes", "network", "network_reason",
    "operations", "acknowledged", "least_rate", "publishes": {status: count},
    "checks": as in corgi check, "faults": [{"kind", "target", "began_s",
    "ended_s", "gap_ms", "detail"}], "kinds": [{"kind", "times", "gap_ms_median",
    "gap_ms_max", "leadership_changes"}], "write_gaps_ms", "leadership_changes",
    "cluster_init", "interrupted", "dir"}. network_reason explains a fallback to proxies.

    The exit code is 0 if every check is clean, and 1 otherwise.

    Parameters
    ----------
    seed
        Determines the kinds, targets and times of faults, but not the machine's timing. Default: random.
    minutes
        How long to inject faults, in minutes.
    seconds
        How long to inject faults, in seconds. Default: 60.
    faults
        Comma-separated fault kinds; see docs/internals/chaos.md. lasting selects the kinds that leave a node
        half broken. Default: all others.
    nodes
        The number of nodes, 1 to 9.
    partitions
        The number of partitions of the test topic.
    rate
        Publishes per second to each partition. Below 50, write gaps are measured coarsely.
    write_gap_ms
        Longest allowed wait for a publish acknowledgement. Default: no limit.
    network
        namespaces: one network namespace per node, with real packet loss (needs Linux and root).
        proxies: TCP proxies that can hold back bytes. auto: namespaces if available.
    cluster_init
        Run the nodes from the files of corgi cluster init: TLS, authentication and the systemd unit's command.
        Needs network namespaces.
    dir
        An empty folder for the history, report, timeline and logs. Default: corgi-chaos-SEED.
    """
    if minutes is not None and seconds is not None:
        raise CorgiError("invalid-argument", "--minutes and --seconds are mutually exclusive", hint="use one of them")
    drawn = secrets.randbelow(SEEDS) if seed is None else seed
    if not 0 <= drawn < 2**63:
        raise CorgiError("invalid-argument", f"--seed {drawn}: expected 0 to 2^63 - 1")
    options = ChaosOptions(
        folder=(dir or Path(f"corgi-chaos-{drawn}")).absolute(),
        seed=drawn,
        seconds=minutes * 60 if minutes is not None else 60.0 if seconds is None else seconds,
        nodes=nodes,
        faults=_kinds(faults),
        partitions=partitions,
        rate=rate,
        write_gap_ms=write_gap_ms,
        generated=cluster_init,
    )
    options.check()
    with chosen(network, nodes) as (namespaces, reason):
        options = replace(options, network=namespaces, network_reason=reason)
        if faults:
            options.check_faults()
        try:
            run = run_coroutine(_run(options))
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None
    return _report(run, output)


def _kinds(faults: str) -> tuple[str, ...]:
    names: list[str] = []
    for name in filter(None, map(str.strip, faults.split(","))):
        names += LASTING_KINDS if name == "lasting" else [name]
    return tuple(names or KINDS)


async def _run(options: ChaosOptions) -> Run:
    stop = asyncio.Event()
    began = time.monotonic()
    with _signals(stop):
        return await run_chaos(options, lambda text: say(f"{time.monotonic() - began:6.1f} s  {text}"), stop)


@contextlib.contextmanager
def _signals(stop: asyncio.Event) -> Iterator[None]:
    """Make the first signal end the faults, and the second cancel the run."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None

    def signalled() -> None:
        if stop.is_set():
            task.cancel()
        else:
            say("stopping the faults, then healing and verifying; interrupt again to exit immediately")
            stop.set()

    numbers = (signal.SIGINT, signal.SIGTERM)
    for number in numbers:
        loop.add_signal_handler(number, signalled)
    try:
        yield
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)


def _report(run: Run, output: str) -> int:
    report = described(run)
    folder = run.options.folder
    (folder / "report.json").write_text(json.dumps(report, indent=1) + "\n", encoding="utf-8")
    verdict = "every promise was kept" if run.ok else "a promise was broken"
    title = f"Corgi under faults: {verdict}"
    about = "seed {seed}, {nodes} nodes, {seconds:.0f} s, {operations:,} operations".format_map(report)
    page = timeline(run.history, run.verdicts, title, f"{about}, {len(report['faults'])} faults")
    (folder / "timeline.html").write_text(page, encoding="utf-8")
    if run.ok:
        remove_data(folder)
    if output == "json":
        print_json(report)
    else:
        _show(run, figures(run))
    return Exit.OK if run.ok else Exit.FAILURE


def _mb(kind: KindFigures) -> str:
    return f"{kind.received_bytes_max / 1e6:.1f}" if kind.rejoin_s_max else ""


def _show(run: Run, kinds: list[KindFigures]) -> None:
    print_table(
        ("fault", ">times", ">write gap ms", ">longest", ">leaderships", ">rejoined in s", ">MB received"),
        [
            (k.kind, k.times, k.gap_ms_median, k.gap_ms_max, k.leadership_changes, k.rejoin_s_max or "", _mb(k))
            for k in kinds
        ],
    )
    show(run.history, run.verdicts)
    repeat = f"--seed {run.options.seed}" + (" --cluster-init" if run.options.generated else "")
    say(f"history and report are in {printable(str(run.options.folder))}; to repeat: {repeat}")
