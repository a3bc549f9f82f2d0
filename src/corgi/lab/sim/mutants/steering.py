"""Mutants of postponing jobs, running them now and cancelling them, and of the deduplication IDs that they carry."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.base.jobs.settlements import Verdict
from corgi.broker.queues.dispatch.rechecks import Rechecks
from corgi.broker.queues.steering import backoffs
from corgi.broker.queues.steering.cancellation import Cancellations
from corgi.broker.queues.transitions import Fate, State, Transition
from corgi.core.state.delays.dedup import DedupEntry, DedupIds
from corgi.core.state.queues.settlement_records import NO_WAIT
from corgi.lab.sim.mutants.leases import charge
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options
from corgi.wire.steering_messages import CancelJobReply

Patch = tuple[object, str, Callable[..., Any]]
YEAR_MS = 365 * 86_400_000


def charge_postponements() -> tuple[object, str, object]:
    return charge(State.STARTED, Verdict.POSTPONE)


def postpone_only_in_memory() -> Patch:
    entry = Transition.entry

    def timeless(self: Transition, offset: int, retry_at_ms: int = NO_WAIT) -> tuple[int, int, int]:
        return entry(self, offset, NO_WAIT if self.fate is Fate.POSTPONED else retry_at_ms)

    return Transition, "entry", timeless


def end_backoffs_only_in_the_log() -> Patch:
    return Rechecks, "end_backoffs", lambda *_: None


def forget_the_attempts() -> Patch:
    waiting = backoffs._waiting

    def forgetful(work: Any, first: int, end: int, state: str) -> tuple[dict[Any, int], int]:
        attempts, resume = waiting(work, first, end, state)
        return dict.fromkeys(attempts, 0), resume

    return backoffs, "_waiting", forgetful


def run_the_later_jobs_too() -> Patch:
    waiting = backoffs._waiting
    return backoffs, "_waiting", lambda work, first, _, state: waiting(work, first, work.part.log.end, state)


def cancel_without_settling() -> Patch:
    async def idle(self: Cancellations, client: Any, message: Any) -> CancelJobReply:
        return CancelJobReply(0, "", False, False)

    return Cancellations, "cancel", idle


def sweep_live_ids() -> Patch:
    make_space = DedupIds._make_space
    return DedupIds, "_make_space", lambda self, forgotten_ms, *rest: make_space(self, forgotten_ms + YEAR_MS, *rest)


def remember_the_next_offset() -> Patch:
    add = DedupIds.add
    return DedupIds, "add", lambda self, entry, offset, *rest: add(self, entry, offset + bool(offset % 2), *rest)


def forget_delayed_ids() -> Patch:
    check = DedupIds.check

    def lenient(self: DedupIds, entry: DedupEntry, *rest: Any) -> None:
        if entry.due_ms < 0:
            check(self, entry, *rest)

    return DedupIds, "check", lenient


_CALM = Options(focus="steering", shrink=False, faults=("client-cut",))
_FAILOVERS = replace(_CALM, faults=("hand-over", "kill"))

STEERING_MUTANTS: dict[str, Mutant] = {
    "postponement-charged": Mutant(
        "a postponement costs no attempt", (charge_postponements,), ("wait-attempts",), 0.8, _CALM
    ),
    "postponement-not-stored": Mutant(
        "a postponement outlasts its leader", (postpone_only_in_memory,), ("wait-early", "wait-late"), 0.6, _FAILOVERS
    ),
    "run-now-ignored": Mutant(
        "running a job now ends its wait", (end_backoffs_only_in_the_log,), ("wait-late",), 0.6, _CALM
    ),
    "run-now-resets-attempts": Mutant(
        "a job that is run now keeps its attempts", (forget_the_attempts,), ("wait-attempts",), 0.6, _CALM
    ),
    "run-now-takes-others": Mutant(
        "running a job now ends no other wait", (run_the_later_jobs_too,), ("wait-early",), 0.6, _CALM
    ),
    "cancellation-not-stored": Mutant(
        "a cancelled job is settled", (cancel_without_settling,), ("job-cancelled", "wait-late"), 0.6, _CALM
    ),
    "dedup-sweeps-live-ids": Mutant("an entry frees only expired IDs", (sweep_live_ids,), ("dedup-twice",), 0.6, _CALM),
    "dedup-wrong-receipt": Mutant(
        "a duplicate gets the receipt of the first publish", (remember_the_next_offset,), ("dedup-receipt",), 0.6, _CALM
    ),
    "dedup-skips-delayed": Mutant(
        "a delayed message is deduplicated too", (forget_delayed_ids,), ("dedup-twice",), 0.6, _CALM
    ),
}
