"""One verdict for each check of a history.

A check without any data is ``idle`` rather than clean. A check that gave up is ``undecided``, which fails like
``broken``. Only the first violations are kept, because a broken history may have a million.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Literal

from corgi.base.errors import CorgiError
from corgi.lab.history.checks import CHECKS
from corgi.lab.history.model import AT_LEAST_ONCE, AT_MOST_ONCE, EXACTLY_ONCE, OK, History, Violation
from corgi.lab.history.registers import UNDECIDED, verify_registers

type Status = Literal["clean", "broken", "undecided", "idle", "skipped"]
KEPT = 10  # violations kept for each check
COUNTED_MAX = 1_000_000  # counting stops here


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a check: ``count`` of ``looked_at`` facts violate it, and ``first`` holds some of the
    violations."""

    name: str
    status: Status
    looked_at: int
    count: int = 0
    first: tuple[Violation, ...] = ()

    @property
    def good(self) -> bool:
        return self.status in ("clean", "idle", "skipped")


def verify(history: History, skip: Collection[str] = (), kept: int = KEPT) -> list[Verdict]:
    """Return the verdict of every check, in a fixed order. Raises CorgiError "invalid-argument" for an unknown name."""
    for name in skip:
        if name not in CHECKS:
            raise CorgiError("invalid-argument", f"there is no check {name!r}", hint="choose from " + ", ".join(CHECKS))
    return [Verdict(name, "skipped", 0) if name in skip else _verdict(name, history, kept) for name in CHECKS]


def check_and_count(history: History, names: Iterable[str] = CHECKS) -> list[Violation]:
    """Return every violation of these checks, and add the cases that they judged to the history's tally."""
    tally, found = history.tally, list[Violation]()
    for name in names:
        before = tally.excused_cases(name)
        found += CHECKS[name](history)
        excused = tally.excused_cases(name) - before
        tally.judge(name, max(0, _SUBJECTS[name](history) - excused))
    return found


def _verdict(name: str, history: History, kept: int) -> Verdict:
    looked_at = _SUBJECTS[name](history)
    if name == "linearizability":
        return _of_registers(history, looked_at, kept)
    violations = CHECKS[name](history)
    first = tuple(islice(violations, kept))
    count = len(first) + sum(1 for _ in islice(violations, COUNTED_MAX))
    status: Status = "broken" if count else "clean" if looked_at else "idle"
    return Verdict(name, status, looked_at, count, first)


def _of_registers(history: History, looked_at: int, kept: int) -> Verdict:
    broken, undecided = [], []
    for name, outcome in verify_registers(history.calls):
        if outcome.broken:
            broken.append(Violation("linearizability", f"{name}: {outcome.broken}", outcome.time))
        elif outcome.undecided:
            undecided.append(Violation("linearizability", f"{name}: {UNDECIDED}", 0.0))
    status: Status = "broken" if broken else "undecided" if undecided else "clean" if looked_at else "idle"
    found = broken or undecided
    return Verdict("linearizability", status, looked_at, len(found), tuple(found[:kept]))


def _acknowledged_and_read(history: History) -> int:
    drained = set(history.final) - history.compacted
    acknowledged = sum(len(s.values) for s in history.sends if s.status == OK and s.partition in drained)
    return acknowledged + sum(len(r.records) for r in history.reads if r.partition in drained)


def _drained(history: History) -> int:
    return sum(len(records) for replicas in history.final.values() for records in replicas.values())


def _compacted(history: History) -> int:
    return sum(len(r) for p, replicas in history.final.items() if p in history.compacted for r in replicas.values())


def _read(history: History) -> int:
    return sum(len(read.records) for read in history.reads)


def _ordered(history: History) -> int:
    return sum(1 for send in history.sends if send.ordered and send.partition in history.final)


def _placed(history: History) -> int:
    acknowledged = sum(len(send.values) for send in history.sends if send.status == OK and send.offset >= 0)
    return acknowledged + _read(history) + _drained(history)


def _of(history: History, semantics: str) -> int:
    return sum(1 for checkpoint in history.checkpoints if checkpoint.semantics == semantics)


def _write_gap(history: History) -> int:
    limited = history.limits.write_gap_s is not None or any(fault.gap_max_s is not None for fault in history.faults)
    return len(history.sends) if limited else 0


_SUBJECTS: dict[str, Callable[[History], int]] = {
    "lost-write": _acknowledged_and_read,
    "lost-key": _compacted,
    "duplicate": _drained,
    "inconsistent-offsets": _placed,
    "aborted-read": lambda history: _drained(history) + _read(history),
    "early": lambda history: sum(len(send.values) for send in history.sends if send.not_before >= 0),
    "torn-transaction": lambda history: len(history.transactions) if history.final else 0,
    "precommitted-read": lambda history: len(history.transactions) if history.reads else 0,
    "nonmonotonic-send": _ordered,
    "send-gap": _ordered,
    "poll-skip": _read,
    "nonmonotonic-poll": _read,
    "stale-end": lambda history: len(history.bounds),
    "key-order": lambda history: len(history.handlings),
    "unhandled": lambda history: _of(history, AT_LEAST_ONCE),
    "handled-twice": lambda history: _of(history, AT_MOST_ONCE),
    "exactly-once": lambda history: _of(history, EXACTLY_ONCE),
    "linearizability": lambda history: len(history.calls),
    "write-gap": _write_gap,
    "stuck": lambda history: history.operations(),
}
assert set(_SUBJECTS) == set(CHECKS)
