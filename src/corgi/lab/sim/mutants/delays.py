"""Mutants of delayed messages: published early, twice or out of order."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from corgi.base.errors import OK
from corgi.base.ids import Offset
from corgi.broker.delays import release, requests
from corgi.core.state.delays import timers
from corgi.core.state.delays.timer_table import Timer, firing_key
from corgi.core.state.delays.timers import encode_timer
from corgi.core.state.group_state import GroupState
from corgi.core.state.outcomes import AppendResult
from corgi.lab.sim.clients.queue_features import TIMER_BURSTS
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant

EARLY_MS = 10_000


def note_an_earlier_time() -> tuple[object, str, Callable[..., bytes]]:
    def encode(id_: bytes, due_ms: int, *rest: Any) -> bytes:
        return encode_timer(id_, due_ms - EARLY_MS, *rest)

    return requests, "encode_timer", encode


def publish_whether_it_is_over_or_not() -> tuple[object, str, Sequence[object]]:
    return release, "WHOLE", ()


def take_each_divided_batch_for_new() -> tuple[object, str, Callable[..., Any]]:
    def trusting(*_: Any) -> tuple[AppendResult, bool]:
        return AppendResult(OK, Offset(-1)), False

    return GroupState, "apply_placeholder", trusting


def _key_without_offset(id_: bytes, timer: Timer) -> bytes:
    """Return a firing key in which the random id orders timers with equal due times."""
    return firing_key(id_, timer._replace(offset=Offset(0)))


def schedule_timers_by_id() -> tuple[object, str, Callable[..., bytes]]:
    return timers, "firing_key", _key_without_offset


def release_timers_by_id() -> tuple[object, str, Callable[..., bytes]]:
    return release, "firing_key", _key_without_offset


QUEUES = replace(PLAIN, queues=True, short=True, faults=("kill", "isolate"))

DELAY_MUTANTS: dict[str, Mutant] = {
    "timer-early": Mutant(
        "a message is published when it is due, and not before",
        (note_an_earlier_time,),
        ("early",),
        options=QUEUES,
    ),
    "timer-over": Mutant(
        "a message is published together with the end of its timer, or not at all",
        (publish_whether_it_is_over_or_not,),
        ("duplicate", "aborted-read", "stuck"),
        0.4,
        QUEUES,
    ),
    "timers-unordered": Mutant(
        "timers with the same key and due time fire in the order in which they were stored",
        (schedule_timers_by_id, release_timers_by_id),
        ("delayed-order", "stuck"),  # a refill of the schedule uses the real keys
        0.6,
        replace(QUEUES, queue_features=(TIMER_BURSTS,), background=False, nodes=1, faults=("slow-disk",)),
    ),
    "delayed-batch-twice": Mutant(
        "a batch with delayed records is stored once, however often its producer sends it",
        (take_each_divided_batch_for_new,),
        ("duplicate",),
        0.4,
        QUEUES,
    ),
}
