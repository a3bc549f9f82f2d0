"""Mutants of the outcomes of submitted jobs, and of batches."""

from typing import Any

from corgi.base.jobs.settlements import Cause
from corgi.broker.queues.outcomes.reports import Inquiry
from corgi.client.results.batch_format import SUCCEEDED
from corgi.client.results.batch_states import BatchStates
from corgi.core.state.queues import job_endings
from corgi.core.state.queues.ending_ranges import Reason
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options

Patch = tuple[object, str, Any]
FOCUS = Options(focus="results")


def end_batch_with_first_outcome() -> Patch:
    ask = BatchStates._ask

    async def ask_about_first(self: BatchStates, partition: int, jobs: list[Any]) -> list[int]:
        for job in jobs[1:]:
            self.states[job.position] = SUCCEEDED
        return await ask(self, partition, jobs[:1])

    return BatchStates, "_ask", ask_about_first


def miss_fired_timers() -> Patch:
    follow = Inquiry._follow_timers

    async def cancel_fired(self: Inquiry, indexes: list[int]) -> None:
        for index in [index for index in indexes if not await self._is_pending(index)]:
            self._end(index, "cancelled")
        await follow(self, [index for index in indexes if index in self.unfinished])

    return Inquiry, "_follow_timers", cancel_fired


def record_purges_as_cancellations() -> Patch:
    return job_endings, "_REASONS", job_endings._REASONS | {Cause.PURGE: Reason.CANCELLED}


RESULT_MUTANTS = {
    "purge-recorded-as-cancellation": Mutant(
        "a settlement records why its jobs have ended",
        (record_purges_as_cancellations,),
        ("outcome-wrong",),
        0.2,
        FOCUS,
    ),
    "callback-after-first-job": Mutant(
        "a batch waits for every job of each partition",
        (end_batch_with_first_outcome,),
        ("callback-early", "callback-wrong"),
        0.5,
        FOCUS,
    ),
    "fired-timer-cancelled": Mutant(
        "a caller follows a delayed job from its timer to its message",
        (miss_fired_timers,),
        ("outcome-wrong", "outcome-differs"),
        0.5,
        FOCUS,
    ),
}
