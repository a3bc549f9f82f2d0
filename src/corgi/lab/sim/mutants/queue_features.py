"""Mutants of the features around queues: retention, resets, the key index and traces."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.base.ids import Offset
from corgi.broker.key_index import memtable
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.queues.dispatch.scanner import Scanner
from corgi.broker.queues.settlement.overtaken import OvertakenGroups
from corgi.broker.queues.settlement.retention_holds import RetentionHolds
from corgi.broker.trace import timeline
from corgi.core.state.queues.settled import Settled
from corgi.core.state.queues.settled_sets import SettledSets
from corgi.lab.sim.clients import queue_features as features
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant
from corgi.lab.sim.run import Options

Patch = tuple[object, str, Callable[..., Any]]


def report_no_deletion() -> Patch:
    return OvertakenGroups, "_report", lambda *_: None


def delete_without_dead_letters() -> Patch:
    return RetentionHolds, "hold", lambda _self, _group, _log, start: start


def fail_when_retention_overtakes() -> Patch:
    look_up = Scanner.look_up

    def fragile(self: Scanner, queue: Any, limit: int) -> None:
        if queue.next < self._source.log.start:
            raise IndexError("the next message of the queue was deleted")
        look_up(self, queue, limit)

    return Scanner, "look_up", fragile


def ignore_resets() -> Patch:
    prepare = SettledSets._prepare

    def unchanged(self: SettledSets, key: Any, present: Settled, settlement: Any, *more: Any) -> Settled:
        return present if settlement.reset >= 0 else prepare(self, key, present, settlement, *more)

    return SettledSets, "_prepare", unchanged


def seal_runs_early() -> tuple[object, str, int]:
    """Not a bug by itself: it gives crashes many index files to damage."""
    return memtable, "MEMTABLE_POSTINGS", 8


def treat_holes_as_empty() -> Patch:
    def everything(self: KeyIndex, offset: int) -> Offset:
        return Offset(max(offset, self.tail.end))

    return KeyIndex, "covered_to", everything


def trace_expiry_as_done() -> Patch:
    return timeline, "settled_kind", lambda _: "done"


def _with(*names: str, faults: tuple[str, ...] = ("kill",)) -> Options:
    return replace(PLAIN, queues=True, queue_features=names, background=False, short=True, nodes=3, faults=faults)


QUEUE_FEATURE_MUTANTS: dict[str, Mutant] = {
    "retention-silent": Mutant(
        "retention reports the unhandled messages that it deletes",
        (report_no_deletion,),
        ("retention-unreported", "trace-incomplete"),
        rate=0.3,
        options=_with(features.RETENTION),
    ),
    "retention-skips-dead-letters": Mutant(
        "with queue_dead_letters, retention waits for the dead letters of unhandled messages",
        (delete_without_dead_letters,),
        ("queue-lost", "queue-results"),
        rate=0.1,
        options=_with(features.RETENTION),
    ),
    "retention-breaks-dispatcher": Mutant(
        "a dispatcher copes with deleted messages, and a rebuild after an error is a failure",
        (fail_when_retention_overtakes,),
        ("node-failed",),
        rate=0.3,
        options=_with(features.RETENTION),
    ),
    "reset-ignored": Mutant(
        "a reset moves a consumer group of a queue topic",
        (ignore_resets,),
        ("queue-reset", "trace-wrong"),
        rate=0.3,
        options=_with(features.RESETS),
    ),
    "index-holes-are-empty": Mutant(
        "a lookup waits for index runs that were lost or torn",
        (seal_runs_early, treat_holes_as_empty),
        ("queue-lookup", "queue-lost", "queue-results", "key-order", "stuck", "trace-wrong"),
        rate=0.15,
        options=_with(features.LOOKUPS, faults=("power-all", "kill")),
    ),
    "trace-expired-as-done": Mutant(
        "a trace says done only if a worker acknowledged the message",
        (trace_expiry_as_done,),
        ("trace-wrong",),
        rate=0.3,
        options=_with(features.LIMITS, features.PURGES),
    ),
}
