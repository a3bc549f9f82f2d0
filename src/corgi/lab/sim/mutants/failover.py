"""Mutants of what queues do when their leader changes."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.broker.queues.dispatch.handover import Handover
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.settlement import settling
from corgi.broker.queues.settlement.retention_holds import RetentionHolds
from corgi.broker.queues.shares import service as shares
from corgi.broker.replication.submitter import Submitter
from corgi.broker.service.fence import Unfenced
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options

Patch = tuple[object, str, Callable[..., Any]]
HOUR_MS = 3_600_000


def fence_nothing() -> Patch:
    submit = Submitter.submit
    return Submitter, "submit", lambda *args, **named: submit(*args, **named | {"fence": Unfenced.REQUEST})


def count_every_retry() -> Patch:
    return settling, "_new_attempts", lambda message, *_: (message, [])


def treat_retries_as_due() -> Patch:
    elapsed_ms = GroupConsumers.elapsed_ms
    return GroupConsumers, "elapsed_ms", lambda work: elapsed_ms(work) + HOUR_MS


def drop_reports_of_deleted_messages() -> Patch:
    keep = Handover.keep

    def forgetful(self: Handover, taker: Any, offsets: Any) -> None:
        keep(self, taker, [offset for offset in offsets if offset >= self._backlog.source.log.start])

    return Handover, "keep", forgetful


def leave_locks_to_expire() -> Patch:
    return shares, "take_over_locks", lambda *_: None


def delete_locked_messages() -> Patch:
    return RetentionHolds, "_before_locks", lambda *args: args[-1]


FAILOVERS = Options(focus="queue-failovers", shrink=False, queue_features=())

FAILOVER_MUTANTS: dict[str, Mutant] = {
    "deposed-leader-forwards": Mutant(
        "a leader's commands take effect only in its ballot",
        (fence_nothing,),
        ("queue-session-lost", "queue-attempts", "queue-backoff", "queue-in-two-hands"),
        rate=0.12,
        options=replace(FAILOVERS, faults=("depose",)),
    ),
    "resent-retry-counts": Mutant(
        "a retry that is sent twice is one attempt",
        (count_every_retry,),
        ("queue-attempts",),
        rate=0.25,
        options=replace(FAILOVERS, faults=("hand-over",)),
    ),
    "backoff-forgotten": Mutant(
        "a new leader respects the retry times in the log",
        (treat_retries_as_due,),
        ("queue-backoff",),
        rate=0.12,
        options=replace(FAILOVERS, faults=("hand-over",)),
    ),
    "deleted-message-frees-its-queue": Mutant(
        "a message that was deleted in flight keeps its queue under a new leader",
        (drop_reports_of_deleted_messages,),
        ("queue-in-two-hands",),
        rate=0.025,
        options=replace(FAILOVERS, faults=("hand-over",), queue_features=("retention",)),
    ),
    "share-locks-stall": Mutant(
        "a member receives its locked messages again from a new leader",
        (leave_locks_to_expire,),
        ("share-stalled",),
        rate=0.5,
        options=replace(FAILOVERS, faults=("hand-over",), queue_features=("shares",)),
    ),
    "retention-ignores-locks": Mutant(
        "retention waits for the locks of share groups",
        (delete_locked_messages,),
        ("share-in-two-hands", "share-lock-lost"),
        rate=0.12,
        options=replace(FAILOVERS, faults=("hand-over",), queue_features=("shares", "retention")),
    ),
}
