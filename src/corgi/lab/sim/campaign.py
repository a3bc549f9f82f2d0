"""Campaigns: many seeds run across processes, with a journal that lets an interrupted campaign resume.

A seed behaves the same in every process, so only the order of outcomes depends on the number of jobs. The journal's
first line identifies the code and options, and each further line is one outcome. A torn last line is discarded and its
seed runs again. A journal from other code or options is refused, because its outcomes do not apply.
"""

import hashlib
import multiprocessing
import multiprocessing.connection
import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager, nullcontext
from itertools import islice
from pathlib import Path
from types import FrameType

import msgspec

import corgi
from corgi.base.errors import CorgiError
from corgi.lab.sim.checks.catalog import GENERAL
from corgi.lab.sim.focus import ALL, FOCUSES
from corgi.lab.sim.mutants import MUTANTS
from corgi.lab.sim.report import explain
from corgi.lab.sim.run import RUNAWAY, Options, run_seed

FORMAT = 1
JOBS_MAX = 256
SEED_WALL_S = 900  # a run that takes longer is considered hung
AHEAD = 2  # seeds queued for each process
CAMPAIGN_SEEDS_MIN = 500  # with this many, the rarest check misses all seeds with a probability below one in a million


class Task(msgspec.Struct, frozen=True):
    """How to run each seed."""

    options: Options
    mutant: str = ""
    trace: bool = False

    @property
    def checks(self) -> tuple[str, ...]:
        """The checks that the workloads of these seeds can apply, without those that a focus shares with others."""
        focus = self.options.focus
        if not focus:
            return GENERAL
        scenarios = FOCUSES.values() if focus == ALL else [FOCUSES[focus]]
        return tuple(dict.fromkeys(name for scenario in scenarios for name in scenario.checks))

    def required(self, seeds: int) -> tuple[str, ...]:
        """Return the checks that must judge a case in this many seeds. Few seeds or narrowed options may omit any."""
        unrestricted = not self.mutant and self.options in (Options(), Options(focus=ALL))
        return self.checks if unrestricted and seeds >= CAMPAIGN_SEEDS_MIN else ()


class Found(msgspec.Struct, frozen=True):
    """A violation: the check's name, a description, and the virtual time in seconds."""

    name: str
    detail: str
    time_s: float


class SeedOutcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """The outcome of a seed. ``report`` is readable text, and ``transcript`` is filled only for traced runs."""

    seed: int
    trace_hash: str
    virtual_s: float
    operations: int
    faults: int
    coverage: dict[str, int]
    report: str
    violations: tuple[Found, ...] = ()
    transcript: tuple[str, ...] = ()
    judged: dict[str, int] = {}  # cases, by check
    excused: dict[str, dict[str, int]] = {}  # cases, by check and exemption

    @property
    def ok(self) -> bool:
        return not self.violations


_decode_seed_outcome = msgspec.json.Decoder(SeedOutcome).decode


class Head(msgspec.Struct, frozen=True):
    """The first line of a journal."""

    corgi_sim: int
    code: str
    task: str


_decode_head = msgspec.json.Decoder(Head).decode


def run_one(task: Task, seed: int) -> SeedOutcome:
    """Run one seed. A failed seed is run again with a full transcript, to build its report."""
    with MUTANTS[task.mutant].in_force() if task.mutant else nullcontext():
        result = run_seed(seed, task.options, trace=task.trace)
        report = explain(result, task.mutant)
    return SeedOutcome(
        seed, result.trace_hash, round(result.seconds, 3), result.operations, result.faults, dict(result.coverage),
        report, tuple(Found(v.name, v.detail, round(v.time, 6)) for v in result.violations),
        tuple(result.transcript) if task.trace else (),
        dict(result.tally.judged), {name: dict(cases) for name, cases in result.tally.excused.items()},
    )  # fmt: skip


class Campaign:
    """Runs the seeds that are not yet in the journal. Use it as a context manager; ``outcomes`` may be abandoned."""

    def __init__(self, task: Task, *, jobs: int = 1, journal: Path | None = None) -> None:
        """Raises CorgiError "invalid-argument" if the journal belongs to another campaign or is not a journal."""
        self.task = task
        self.jobs = jobs
        self.known: dict[int, SeedOutcome] = {}
        self._file = -1
        if journal is not None:
            self._open(journal)

    def __enter__(self) -> Campaign:
        return self

    def __exit__(self, *_: object) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def outcomes(self, seeds: range) -> Iterator[SeedOutcome]:
        """Yield each seed's outcome: first those from the journal, then the others as their runs end."""
        yield from (self.known[seed] for seed in seeds if seed in self.known)
        missing = (seed for seed in seeds if seed not in self.known)
        for outcome in self._alone(missing) if self.jobs == 1 else self._spread(missing):
            if self._file >= 0:
                os.write(self._file, msgspec.json.encode(outcome) + b"\n")
            yield outcome

    # ---- running

    def _alone(self, seeds: Iterator[int]) -> Iterator[SeedOutcome]:
        for seed in seeds:
            yield run_one(self.task, seed)

    def _spread(self, seeds: Iterator[int]) -> Iterator[SeedOutcome]:
        context = multiprocessing.get_context("spawn")
        unrelated = set(context.active_children())
        with ProcessPoolExecutor(self.jobs, mp_context=context, initializer=_live_with_the_parent) as pool:
            running = {pool.submit(_bounded, self.task, seed): seed for seed in islice(seeds, self.jobs * AHEAD)}
            try:
                while running:
                    done, _ = wait(running, return_when=FIRST_COMPLETED)
                    for future in sorted(done, key=lambda one: running[one]):
                        yield _result_of(future, running.pop(future))
                    for seed in islice(seeds, self.jobs * AHEAD - len(running)):
                        running[pool.submit(_bounded, self.task, seed)] = seed
            finally:
                for worker in set(context.active_children()) - unrelated if running else ():
                    worker.kill()  # waiting for its seed is slow, and hangs for ever if a second interrupt arrives

    # ---- the journal

    def _open(self, path: Path) -> None:
        head = Head(FORMAT, code_fingerprint(), msgspec.json.encode(self.task).decode())
        try:
            self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o644)
            content = path.read_bytes()
        except OSError as error:
            raise CorgiError("invalid-argument", f"--journal {path}: {error.strerror}") from error
        whole = content.rfind(b"\n") + 1
        first_line = msgspec.json.encode(head) + b"\n"
        if not whole and first_line.startswith(content):
            os.write(self._file, first_line[len(content) :])
            return
        lines = content[:whole].splitlines() or [content]
        try:
            found = _decode_head(lines[0])
            self.known = {one.seed: one for one in (_decode_seed_outcome(line) for line in lines[1:])}
        except msgspec.MsgspecError as error:
            raise CorgiError("invalid-argument", f"--journal {path} is not a campaign journal: {error}") from error
        if found != head:
            differs = "options" if found.code == head.code else "code"
            raise CorgiError(
                "invalid-argument",
                f"--journal {path} was written with other {differs}",
                hint="use a new file; outcomes of different code or options cannot be combined",
            )
        os.ftruncate(self._file, whole)  # an unfinished line, now that the file is known to be this journal


def code_fingerprint() -> str:
    """Return a hash of the package's source, which identifies the code that a campaign ran."""
    root = Path(corgi.__file__).parent
    whole = hashlib.blake2b(digest_size=12)
    for path in sorted(root.rglob("*.py")):
        whole.update(path.relative_to(root).as_posix().encode() + b"\0" + path.read_bytes() + b"\0")
    return whole.hexdigest()


def _bounded(task: Task, seed: int) -> SeedOutcome:
    """Run a seed in a worker process. If it hangs, return a failure with the traceback."""
    try:
        with _alarm(SEED_WALL_S, lambda: TimeoutError(f"the run takes more than {SEED_WALL_S} s")):
            return run_one(task, seed)
    except TimeoutError as error:
        report = f"seed {seed}: {RUNAWAY}\n{traceback.format_exc()}"
        return SeedOutcome(seed, "", 0.0, 0, 0, {}, report, (Found(RUNAWAY, str(error), 0.0),))


@contextmanager
def _alarm(seconds: int, error: Callable[[], Exception]) -> Iterator[None]:
    def ring(_: int, __: FrameType | None) -> None:
        raise error()

    before = signal.signal(signal.SIGALRM, ring)
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, before)


def _result_of(future: Future[SeedOutcome], seed: int) -> SeedOutcome:
    try:
        return future.result()
    except BrokenProcessPool as error:
        text = f"a worker process died, possibly out of memory, while running seed {seed} or a nearby one"
        raise CorgiError("invariant-failed", text, hint="use fewer --jobs") from error


def _live_with_the_parent() -> None:
    """Make a worker process ignore interrupts, which the parent handles, and exit when the parent does."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=_die_with_the_parent, daemon=True).start()


def _die_with_the_parent() -> None:
    parent = multiprocessing.parent_process()
    if parent is not None:
        multiprocessing.connection.wait([parent.sentinel])
        os._exit(1)
