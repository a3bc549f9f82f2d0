"""Mutants of log starts and end offset queries, including queries that span Paxos groups."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.base.ids import GroupId, Offset
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.queries import PendingQuery, Queries
from corgi.core.state.partitions.index import PartitionLog
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant


def keep_one_batch_less() -> tuple[object, str, Callable[..., Any]]:
    excess = PartitionLog.excess

    def greedy(self: PartitionLog, bytes_max: int) -> Offset:
        start = excess(self, bytes_max)
        i = self.find(start)
        return self.entry(i + 1).base_offset if i + 1 < self.count else start

    return PartitionLog, "excess", greedy


def answer_without_a_barrier() -> tuple[object, str, Callable[..., Any]]:
    def at_once(
        self: Barriers, client: Any, groups: Any, timeout_s: float, done: Callable[[dict[Any, Any]], None]
    ) -> None:
        done({})

    return Barriers, "confirm", at_once


def confirm_the_first_group() -> tuple[object, str, Callable[..., Any]]:
    begin, asked = Queries._begin, set[int]()

    def partly(self: Queries, one: Any) -> None:
        one.current = one.current and id(one.asking) not in asked
        asked.add(id(one.asking))
        begin(self, one)

    return Queries, "_begin", partly


def wait_for_every_group() -> tuple[object, str, Callable[..., Any]]:
    answered = PendingQuery.answered

    def patient(self: PendingQuery, group: GroupId, error: int, rows: list[Any]) -> None:
        if not error:
            answered(self, group, error, rows)

    return PendingQuery, "answered", patient


BRIEFLY = replace(PLAIN, short=True)

REQUEST_MUTANTS: dict[str, Mutant] = {
    "stale-end": Mutant(
        "a confirmed end is current", (answer_without_a_barrier,), ("stale-end", "unjustified-refusal")
    ),
    "keep-too-little": Mutant(
        "retention deletes only the excess",
        (keep_one_batch_less,),
        ("log-start",),
        rate=0.6,
        options=BRIEFLY,
    ),
    "confirm-one-group": Mutant(
        "a query about several groups is confirmed by each",
        (confirm_the_first_group,),
        ("stale-end",),
        rate=0.1,  # a third of the seeds have such queries
        options=BRIEFLY,
    ),
    "wait-for-ever": Mutant(
        "a stalled group does not block the results for other groups",
        (wait_for_every_group,),
        ("unanswered",),
        rate=0.5,
        options=BRIEFLY,
    ),
}
