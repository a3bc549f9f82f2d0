"""Mutants of queue topics. Each breaks one rule of ADR 13."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec

from corgi.base.errors import OK
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.sessions import WorkerSessions
from corgi.broker.queues.settlement.settling import Settling
from corgi.broker.queues.workers import Worker
from corgi.broker.trace.index import Segment
from corgi.client.core.queue_workers import Attachment, QueueWorkers
from corgi.core.state.queues import settled_sets
from corgi.core.state.queues.settled import Settled, settle
from corgi.core.state.queues.settlement_records import Settlement
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant
from corgi.wire.queue_messages import Work


def do_not_wait_for_absent_workers() -> tuple[object, str, Callable[..., Any]]:
    consumers_of = LedPartitions.consumers_of

    def hasty(self: LedPartitions, part: Partition, name: str, **options: bool) -> GroupConsumers:
        found = consumers_of(self, part, name, **options)
        found.absent.clear()
        return found

    return LedPartitions, "consumers_of", hasty


def hear_nothing_of_what_workers_have() -> tuple[object, str, Callable[..., Any]]:
    welcome = WorkerSessions._welcome

    def deaf(self: WorkerSessions, work: Any, message: Work, *args: Any) -> Any:
        if (message.worker, None) not in work.workers:
            message = msgspec.structs.replace(message, held=())
        return welcome(self, work, message, *args)

    return WorkerSessions, "_welcome", deaf


def change_sets_in_place() -> tuple[object, str, Callable[..., Any]]:
    def in_place(before: Settled, settlement: Settlement, *args: Any) -> Settled:
        after = settle(before, settlement, *args)
        if not isinstance(before.pieces, dict) or not isinstance(after.pieces, dict):
            return after
        before.pieces.clear()
        before.pieces.update(after.pieces)
        return after._replace(pieces=before.pieces)

    return settled_sets, "settle", in_place


def hold_on_after_the_session() -> tuple[object, str, Callable[..., Any]]:
    def stubborn(self: QueueWorkers, work: Attachment, now: float) -> None: ...

    return QueueWorkers, "_lose", stubborn


def use_what_others_have() -> tuple[object, str, Callable[..., Any]]:
    def trusting(self: QueueWorkers, work: Attachment) -> bool:
        return True

    return QueueWorkers, "holds", trusting


def answer_settlements_at_once() -> tuple[object, str, Callable[..., Any]]:
    settle = Settling._settle

    def hasty(self: Settling, part: Any, client: Any, message: Any, appends: Any, answer: Any) -> None:
        if appends:
            settle(self, part, client, message, appends, answer)
            return
        answer(OK)
        settle(self, part, client, message, appends, lambda *_: None)

    return Settling, "_settle", hasty


def blame_no_message_for_a_death() -> tuple[object, str, Callable[..., Any]]:
    return Worker, "note_started", lambda *_: None


def lose_the_last_history_record() -> tuple[object, str, Callable[..., Any]]:
    lookup = Segment.lookup
    return Segment, "lookup", lambda *args: lookup(*args)[:-1]


QUEUES = replace(PLAIN, queues=True, short=True)

QUEUE_MUTANTS: dict[str, Mutant] = {
    "take-over-too-early": Mutant(
        "a new leader delivers nothing until the previous workers have reported their messages",
        # most workers reattach at once and report their messages
        (do_not_wait_for_absent_workers, hear_nothing_of_what_workers_have),
        ("queue-in-two-hands",),
        rate=0.2,
        options=replace(QUEUES, nodes=3, faults=("kill", "pause")),
    ),
    "settle-in-place": Mutant(
        "settled sets are replaced, never changed",
        (change_sets_in_place,),
        (
            "diverged",
            "settled-sets-differ",
            "queue-again",
            "key-order",
            "lost-write",
            "queue-lost",
            "queue-results",
            "stuck",
        ),
        rate=0.8,
        options=replace(QUEUES, faults=("kill", "power")),
    ),
    "hold-on-after-the-session": Mutant(
        "a worker drops its messages when its session expires unconfirmed",
        (hold_on_after_the_session, use_what_others_have),
        ("queue-held-too-long", "queue-session-lost", "queue-in-two-hands", "queue-again"),
        rate=0.3,
        options=replace(QUEUES, nodes=3, faults=("isolate", "pause")),
    ),
    "settled-before-applied": Mutant(
        "a settlement is answered when it is applied",
        (answer_settlements_at_once,),
        ("queue-again", "key-order", "queue-attempts", "queue-in-two-hands"),
        rate=0.16,
        options=replace(QUEUES, nodes=3, faults=("isolate", "pause")),
    ),
    "trace-index-loses-records": Mutant(
        "the history index returns every record about a message",
        (lose_the_last_history_record,),
        ("trace-wrong", "trace-incomplete"),
        rate=0.5,
        options=replace(QUEUES, nodes=3, faults=("kill", "pause")),
    ),
    "deaths-do-not-count": Mutant(
        "an attempt counts if its worker dies",
        (blame_no_message_for_a_death,),
        ("queue-attempts",),
        rate=0.8,
        options=replace(QUEUES, faults=("slow-disk", "client-cut")),
    ),
}
