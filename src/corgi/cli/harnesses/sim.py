"""``corgi sim``: run seeds of the deterministic simulator."""

import secrets
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path
from typing import Annotated, Any
lazy from dataclasses import replace

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import say
lazy from corgi.lab.sim.campaign import JOBS_MAX, Campaign, SeedOutcome, Task
lazy from corgi.lab.sim.clients.queue_features import FEATURES
lazy from corgi.lab.sim.faults import KINDS
lazy from corgi.lab.sim.focus import ALL, FOCUSES
lazy from corgi.lab.sim.mutants import MUTANTS
lazy from corgi.lab.sim.run import Options

SEEDS_MAX = 10_000_000
DEFAULT_SEEDS = 10
PROGRESS_S = 30.0
FAILURES_SHOWN = 20  # at the end


def sim(
    *,
    seeds: int | None = None,
    seed: int | None = None,
    jobs: int = 1,
    journal: Path | None = None,
    focus: str = "",
    nodes: int | None = None,
    faults: str = "",
    rough: Annotated[bool | None, Parameter(negative="--smooth")] = None,
    groups: bool | None = None,
    transactions: bool | None = None,
    years: bool | None = None,
    classic: bool | None = None,
    queues: bool | None = None,
    sets: bool | None = None,
    available: bool | None = None,
    queue_features: str = "",
    shrink: bool | None = None,
    background: bool | None = None,
    backups: bool | None = None,
    chunks: bool | None = None,
    short: Annotated[bool, Parameter(negative=())] = False,
    mutant: str = "",
    trace: Annotated[bool, Parameter(negative=())] = False,
    keep_going: Annotated[bool, Parameter(negative=())] = False,
    output: OutputOption = "table",
) -> int:
    """Run clusters in the deterministic simulator and verify the client history.

    A seed determines the nodes, links, disks, clocks, faults and clients of one
    run in virtual time, so every run can be reproduced. A failure prints its
    seed, the violated invariant and the events that led to it. The summary shows
    how many cases each check judged, and how many an exemption excused.

    The exit code is 1 if any seed fails. It is also 1 if a check judged nothing
    in a full campaign: 500 seeds or more, with no option that shapes the runs
    except --focus all.

    Examples:

    corgi sim --seeds 200

    # Reproduce one seed with its full transcript
    corgi sim --seed 4711 --trace

    # Short runs of one workload
    corgi sim --focus compaction --seeds 200

    # A campaign that resumes after an interruption
    corgi sim --seed 1 --seeds 10000 --jobs 2 --keep-going --journal night.jsonl

    JSON, one line per seed: {"seed", "ok", "violations": [{"name", "detail",
    "time_s"}], "trace_hash", "virtual_s", "operations", "faults"}, with a
    "report" if it failed and a "transcript" if it was traced; at the end
    {"seeds", "failed": [seed], "virtual_s", "seconds", "coverage":
    {name: count}, "checks": {name: {"judged", "excused", "exemptions":
    {name: count}}}, "unjudged": [name]}

    Parameters
    ----------
    seeds
        The number of seeds. Default: 10, or 1 with --seed.
    seed
        The first seed. Default: random.
    jobs
        The number of parallel processes.
    journal
        Record outcomes in this file, skip the seeds already in it, and print only failures.
    focus
        Run only this workload, for a few virtual seconds, or "all" in turn. An unknown name lists them.
    nodes
        The number of nodes. Default: chosen by the seed.
    faults
        Comma-separated fault kinds. Default: chosen by the seed.
    rough
        Use links that drop, duplicate and reorder messages, or reliable ones (--smooth). Default: chosen by the seed.
    groups
        Include or exclude consumer groups. By default the seed decides this and the following workloads.
    transactions
        Include or exclude transactional clients.
    years
        Include or exclude clocks that are wrong by years.
    classic
        Include or exclude a classic Kafka consumer group.
    queues
        Include or exclude a topic with queues.
    sets
        Include or exclude replica moves.
    available
        Include or exclude a topic that accepts messages without a majority.
    queue_features
        Comma-separated features to combine the queue topic with, or "none". Default: chosen by the seed.
    shrink
        Shrink capacity limits, so that short runs reach them. Default: chosen by the seed.
    background
        --no-background omits the clients of plain topics, which makes runs of one workload faster.
    backups
        Include or exclude cuts for backups, which are taken throughout the run and checked.
    chunks
        Include or exclude the merging of batches into tiny chunks.
    short
        Inject faults for 8 virtual seconds instead of 24.
    mutant
        Inject this named bug, which the simulator should detect.
    trace
        Print the full transcript.
    keep_going
        Do not stop at the first failure.
    """
    count = seeds if seeds is not None else DEFAULT_SEEDS if seed is None else 1
    first = secrets.randbelow(2**32) if seed is None else seed
    population = {"groups": groups, "transactions": transactions, "years": years, "classic": classic, "queues": queues}
    population |= {"sets": sets, "available": available, "shrink": shrink, "background": background}
    asked: dict[str, Any] = {"nodes": nodes, "rough": rough, **population, "short": short or None}
    asked |= {"backups": backups, "chunks": chunks, "focus": focus or None}
    asked["queue_features"] = _queue_features(queue_features)
    task = _task(faults, asked, mutant, trace=trace)
    _check(count, first, jobs)
    if seed is None:
        say(f"the first seed is {first}")
    reporter = Reporter(task, count, output, quiet=journal is not None)
    with Campaign(task, jobs=jobs, journal=journal) as campaign:
        if campaign.known:
            say(f"{len(campaign.known)} seeds are already recorded in {journal}")
        for outcome in campaign.outcomes(range(first, first + count)):
            reporter.add(outcome, known=outcome.seed in campaign.known)
            if not outcome.ok and not keep_going:
                break
    return reporter.end()


def _check(seeds: int, first: int, jobs: int) -> None:
    if not 1 <= seeds <= SEEDS_MAX:
        raise CorgiError("invalid-argument", f"--seeds {seeds}: expected 1 to {SEEDS_MAX}")
    if not 0 <= first < 2**63:
        raise CorgiError("invalid-argument", f"--seed {first}: expected 0 to 2^63 - 1")
    if not 1 <= jobs <= JOBS_MAX:
        raise CorgiError("invalid-argument", f"--jobs {jobs}: expected 1 to {JOBS_MAX}")


def _queue_features(text: str) -> tuple[str, ...] | None:
    if text in ("", "none"):
        return () if text else None
    names = tuple(name.strip() for name in text.split(","))
    for name in names:
        if name not in FEATURES:
            hint = f"choose from {', '.join(FEATURES)}"
            raise CorgiError("invalid-argument", f"--queue-features: unknown feature {name!r}", hint=hint)
    return names


def _task(faults: str, asked: dict[str, Any], mutant: str, *, trace: bool) -> Task:
    """Build the task for each seed: the mutant's options, or the defaults, overridden by the flags."""
    if asked["nodes"] is not None and not 1 <= asked["nodes"] <= 9:
        raise CorgiError("invalid-argument", f"--nodes {asked['nodes']}: expected 1 to 9")
    if mutant and mutant not in MUTANTS:
        raise CorgiError("invalid-argument", f"unknown mutant {mutant!r}", hint="use one of " + ", ".join(MUTANTS))
    if (focus := asked["focus"]) is not None and focus not in (*FOCUSES, ALL):
        hint = "use one of " + ", ".join((*FOCUSES, ALL))
        raise CorgiError("invalid-argument", f"unknown focus {focus!r}", hint=hint)
    kinds = tuple(filter(None, (kind.strip() for kind in faults.split(","))))
    for kind in kinds:
        if kind not in KINDS:
            raise CorgiError("invalid-argument", f"unknown fault kind {kind!r}", hint="use one of " + ", ".join(KINDS))
    options = MUTANTS[mutant].options if mutant else Options()
    changes = {name: wanted for name, wanted in {**asked, "faults": kinds or None}.items() if wanted is not None}
    return Task(replace(options, **changes), mutant, trace)


class Reporter:
    """Prints outcomes as they arrive, and a summary at the end."""

    def __init__(self, task: Task, count: int, output: str, *, quiet: bool) -> None:
        self._task = task
        self._count = count
        self._output = output
        self._quiet = quiet
        self._judged = Counter(dict.fromkeys(task.checks, 0))
        self._excused: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._coverage: Counter[str] = Counter()
        self._failed: dict[int, str] = {}
        self._ran = self._fresh = 0
        self._virtual_s = self._fresh_s = 0.0
        self._began = self._last = time.monotonic()

    def add(self, outcome: SeedOutcome, *, known: bool) -> None:
        self._ran += 1
        self._coverage.update(outcome.coverage)
        self._judged.update(outcome.judged)
        for name, cases in outcome.excused.items():
            self._excused[name].update(cases)
        self._virtual_s += outcome.virtual_s
        if not known:
            self._fresh += 1
            self._fresh_s += outcome.virtual_s
        if not outcome.ok:
            self._failed[outcome.seed] = outcome.violations[0].name
        self._show(outcome)
        if time.monotonic() - self._last > PROGRESS_S:
            self._last = time.monotonic()
            self._progress()

    def end(self) -> int:
        """Print the summary and return the exit code."""
        took = time.monotonic() - self._began
        checks = self._checks()
        unjudged = [name for name in self._task.required(self._ran) if not self._judged[name]]
        if self._output == "json":
            print_json(
                {
                    "seeds": self._ran,
                    "failed": sorted(self._failed),
                    "virtual_s": round(self._virtual_s, 1),
                    "seconds": round(took, 1),
                    "coverage": dict(sorted(self._coverage.items())),
                    "checks": checks,
                    "unjudged": unjudged,
                }
            )
        else:
            print_table(("event", ">times"), sorted(self._coverage.items()))
            print_table(("check", ">judged", ">excused", "exemptions"), [_row(*one) for one in checks.items()])
            if len(self._failed) > 1:
                print_table(("failed seed", "first broken rule"), sorted(self._failed.items())[:FAILURES_SHOWN])
            rate = f", {self._fresh_s / took * 60:.0f} a minute" if self._fresh_s else ""
            failed = ", ".join(map(str, sorted(self._failed)[:FAILURES_SHOWN])) or "none"
            more = f" and {len(self._failed) - FAILURES_SHOWN} more" if len(self._failed) > FAILURES_SHOWN else ""
            say(f"{self._ran} seeds, {self._virtual_s:.0f} virtual seconds{rate}, failed: {failed}{more}")
        if unjudged:
            say(f"the campaign fails because these checks judged no case: {', '.join(unjudged)}")
        return Exit.FAILURE if self._failed or unjudged else Exit.OK

    def _checks(self) -> dict[str, dict[str, Any]]:
        return {
            name: {
                "judged": self._judged[name],
                "excused": self._excused[name].total(),
                "exemptions": dict(sorted(self._excused[name].items())),
            }
            for name in sorted({*self._judged, *self._excused})
        }

    def _show(self, outcome: SeedOutcome) -> None:
        if self._quiet and outcome.ok:
            return
        if self._output == "json":
            print_json(_document(outcome))
            return
        if self._task.trace:
            sys.stdout.write("\n".join(outcome.transcript) + "\n")
        print(outcome.report, flush=True)

    def _progress(self) -> None:
        rate = self._fresh / (time.monotonic() - self._began)
        left = (self._count - self._ran) / rate / 60 if rate else 0.0
        say(f"{self._ran} of {self._count} seeds, {len(self._failed)} failed, {rate:.2f} a second, {left:.0f} min left")


def _row(name: str, counts: dict[str, Any]) -> tuple[str, int, int, str]:
    exemptions = ", ".join(f"{exemption}: {cases}" for exemption, cases in counts["exemptions"].items())
    return name, counts["judged"], counts["excused"], exemptions


def _document(outcome: SeedOutcome) -> dict[str, Any]:
    document: dict[str, Any] = {
        "seed": outcome.seed,
        "ok": outcome.ok,
        "violations": [{"name": v.name, "detail": v.detail, "time_s": v.time_s} for v in outcome.violations],
        "trace_hash": outcome.trace_hash,
        "virtual_s": outcome.virtual_s,
        "operations": outcome.operations,
        "faults": outcome.faults,
    }
    if not outcome.ok:
        document["report"] = outcome.report
    return document | ({"transcript": list(outcome.transcript)} if outcome.transcript else {})
