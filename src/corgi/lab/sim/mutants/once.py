"""Mutants of deduplication, schedules, reads by key and the pull receiver."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec

from corgi.broker.delays.scheduler import Scheduler
from corgi.broker.key_index.key_search import KeySearch
from corgi.client.consume.leases.pump import Pump
from corgi.core.state.delays.dedup import DedupIds
from corgi.core.state.delays.schedules import Fired, Schedules
from corgi.lab.sim.clients.queue_features import ONCE
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant


def accept_every_id() -> tuple[object, str, Callable[..., None]]:
    return DedupIds, "check", lambda *_: None


def repeat_each_firing() -> tuple[object, str, Callable[..., None]]:
    """Propose every firing twice, as two leaders can. On its own, this is harmless."""
    fire = Scheduler._fire

    def twice(self: Scheduler, key: Any, now_ms: int) -> None:
        for _ in range(2):
            fire(self, key, now_ms)

    return Scheduler, "_fire", twice


def fire_whatever_the_state() -> tuple[object, str, Callable[..., Any]]:
    stage = Schedules.stage_fired

    def trusting(self: Schedules, fired: Fired) -> Callable[[], None]:
        present = self.by_key.get((fired.topic, fired.name))
        return stage(self, fired if present is None else msgspec.structs.replace(fired, due_ms=present.next_ms))

    return Schedules, "stage_fired", trusting


def overlook_the_last_message() -> tuple[object, str, Callable[..., Any]]:
    newest = KeySearch.newest
    return KeySearch, "newest", lambda self, first, end: newest(self, first, end - 1)


def rely_on_the_partitions_credits() -> tuple[object, str, object]:
    return Pump, "idle", True


_OPTIONS = replace(PLAIN, queues=True, short=True, background=False, queue_features=(ONCE,), faults=("kill",))

ONCE_MUTANTS: dict[str, Mutant] = {
    "dedup-unchecked": Mutant(
        "a deduplication ID is taken once within its window", (accept_every_id,), ("dedup-twice",), 0.8, _OPTIONS
    ),
    "schedule-unguarded": Mutant(
        "a schedule's message is published only together with the step from that time to the next",
        (repeat_each_firing, fire_whatever_the_state),
        ("schedule-twice",),
        0.8,
        _OPTIONS,
    ),
    "lookup-behind": Mutant(
        "a read by key sees every acknowledged message", (overlook_the_last_message,), ("stale-lookup",), 0.8, _OPTIONS
    ),
    "prefetch-per-partition": Mutant(
        "a receiver's prefetch is one limit across partitions",
        (rely_on_the_partitions_credits,),
        ("over-prefetch",),
        0.6,
        _OPTIONS,
    ),
}
