"""``corgi check``: verification of a recorded history."""

import time
from pathlib import Path
from typing import Any

from corgi.base.errors import CorgiError
from corgi.cli.exit_codes import Exit
from corgi.cli.messages.input_files import open_source
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import printable, say
lazy from corgi.lab.history.loading import read_history, without_collector
lazy from corgi.lab.history.model import History, Limits
lazy from corgi.lab.history.pauses import partition_pauses
lazy from corgi.lab.history.verdicts import Verdict, verify

PROGRESS_S = 5.0


def check(
    history: Path | None = None,
    /,
    *,
    write_gap_ms: int | None = None,
    settle: float | None = None,
    skip: str = "",
    output: OutputOption = "table",
) -> int:
    """Check a recorded history for lost, duplicated, reordered or stuck messages.

    HISTORY is a JSON Lines file. docs/internals/histories.md describes the format,
    which clients of any broker can write.

    Examples:

    corgi check history.jsonl
    corgi check history.jsonl --write-gap-ms 500 --skip duplicate

    JSON: {"ok", "operations", "partitions", "faults", "checks": [{"name",
    "status", "looked_at", "count", "first": [{"detail", "time_s"}]}],
    "write_gaps_ms": {"topic/partition": ms}}. The status is clean, broken,
    undecided, idle (no relevant operations) or skipped.

    The exit code is 0 if every check is clean, 1 if one is broken or undecided,
    and 2 if the history cannot be read.

    Parameters
    ----------
    history
        A plain or compressed file. Default, or "-": stdin.
    write_gap_ms
        Longest allowed wait for a publish acknowledgement. Default: no limit.
    settle
        Seconds after the last fault within which every operation must finish. Default: no limit.
    skip
        Comma-separated checks to skip, for guarantees that the broker does not make.
    """
    for name, value in (("--write-gap-ms", write_gap_ms), ("--settle", settle)):
        if value is not None and not 0 < value <= 86_400_000:
            raise CorgiError("invalid-argument", f"{name} {value}: expected more than 0, and at most a day")
    skipped = [name.strip() for name in skip.split(",") if name.strip()]
    with without_collector(), open_source(str(history or "-")) as file:
        recorded = read_history(file, Progress())
        recorded.limits = Limits(write_gap_ms / 1000 if write_gap_ms else None, settle)
        verdicts = verify(recorded, skipped)
    if output == "json":
        print_json(described(recorded, verdicts))
    else:
        show(recorded, verdicts)
    return Exit.OK if all(verdict.good for verdict in verdicts) else Exit.FAILURE


def described(history: History, verdicts: list[Verdict]) -> dict[str, Any]:
    """Build the JSON report."""
    return {
        "ok": all(verdict.good for verdict in verdicts),
        "operations": history.operations(),
        "partitions": len(history.partitions()),
        "faults": len(history.faults),
        "checks": [
            {
                "name": verdict.name,
                "status": verdict.status,
                "looked_at": verdict.looked_at,
                "count": verdict.count,
                "first": [{"detail": v.detail, "time_s": round(v.time, 6)} for v in verdict.first],
            }
            for verdict in verdicts
        ],
        "write_gaps_ms": {str(p): round(pause.seconds * 1000, 1) for p, pause in partition_pauses(history).items()},
    }


def show(history: History, verdicts: list[Verdict]) -> None:
    """Print the table of verdicts, followed by the violations and their times."""
    print_table(
        ("check", "verdict", ">checked", ">found"),
        [(v.name, v.status, f"{v.looked_at:,}", f"{v.count:,}" if v.count else "") for v in verdicts],
    )
    for verdict in verdicts:
        for violation in verdict.first:
            print(f"{violation.name} at {violation.time:.3f} s: {printable(violation.detail)}")
        if verdict.count > len(verdict.first):
            print(f"{verdict.name}: {verdict.count - len(verdict.first):,} more")
    bad = [verdict.name for verdict in verdicts if not verdict.good]
    summary = f"{history.operations():,} operations on {len(history.partitions())} partitions"
    say(
        f"{summary}, {len(history.faults)} faults: "
        + (f"not clean: {', '.join(bad)}" if bad else "every check is clean")
    )


class Progress:
    """Reports progress on stderr while a large history is read."""

    def __init__(self) -> None:
        self._next = time.monotonic() + PROGRESS_S

    def __call__(self, lines: int) -> None:
        if time.monotonic() >= self._next:
            self._next = time.monotonic() + PROGRESS_S
            say(f"{lines:,} lines read")
