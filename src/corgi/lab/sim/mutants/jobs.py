"""Mutants of the job features of queue topics. Each breaks one rule of ADR 25."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec

from corgi.base.ids import Offset
from corgi.base.jobs.queue_controls import NO_CONTROLS
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.queues.dispatch import priorities
from corgi.broker.queues.dispatch.throttle import Throttle
from corgi.broker.queues.dispatch.turns import Turns
from corgi.broker.queues.management import Management
from corgi.broker.queues.steering.cancellation import Cancellations
from corgi.client.consume.leases.queue_partition import QueuePartition
from corgi.lab.sim.clients.queue_features import JOBS
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant
from corgi.wire.queue_messages import PurgeQueuesReply

Patch = tuple[object, str, Callable[..., Any]]
OPTIONS = replace(PLAIN, queues=True, queue_features=(JOBS,), background=False, short=True, nodes=3, faults=("kill",))
_ALSO = {"job-purged": ("job-counts",)}  # checks that may report a mutant before its own does


def skip_unordered_messages() -> Patch:
    def skip(self: Turns, queue: Any, _taker: Any, _limit: int) -> list[int]:
        for offset in queue.known:
            self._scanner.skip(offset, offset + 1)
        queue.known = []
        return []

    return Turns, "_split_off", skip


def ignore_priorities() -> Patch:
    return priorities, "priority_in", lambda _name: 0


def ignore_expiry() -> Patch:
    return KeyIndex, "may_expire", lambda *_: False


def purge_nothing() -> Patch:
    async def idle(self: Management, consumers: Any, message: Any) -> PurgeQueuesReply:
        return PurgeQueuesReply(0, before=Offset(0))

    return Management, "_purge_messages", idle


def release_cancelled_jobs_at_once() -> Patch:
    cancel = QueuePartition.cancel

    def hasty(self: QueuePartition, offsets: Any) -> None:
        cancel(self, offsets)
        for message in filter(None, map(self.open.get, offsets)):
            self.put_back(message)

    return QueuePartition, "cancel", hasty


def call_every_job_unstarted() -> Patch:
    cancel = Cancellations.cancel

    async def wrong(self: Cancellations, client: Any, message: Any) -> Any:
        reply = await cancel(self, client, message)
        return msgspec.structs.replace(reply, started=False, running=False)

    return Cancellations, "cancel", wrong


def count_settled_messages() -> Patch:
    count = Management.count

    async def wrong(self: Management, client: Any, message: Any) -> Any:
        return await count(self, client, msgspec.structs.replace(message, group="a group that has settled nothing"))

    return Management, "count", wrong


def overriding(**values: Any) -> Callable[[], Patch]:
    """Return a change that makes dispatchers enforce these values instead of the stored ones."""

    def change() -> Patch:
        apply = Throttle._apply

        def wrong(self: Throttle, controls: Any) -> None:
            overridden = controls if controls is NO_CONTROLS else msgspec.structs.replace(controls, **values)
            if overridden != self.controls:
                apply(self, overridden)

        return Throttle, "_apply", wrong

    return change


JOB_MUTANTS: dict[str, Mutant] = {
    f"{check}-{suffix}": Mutant(rule, (change,), (check, *_ALSO.get(check, ())), rate=0.3, options=OPTIONS)
    for check, suffix, rule, change in (
        ("job-lost", "unordered", "an unordered queue delivers every message", skip_unordered_messages),
        ("job-priority", "ignored", "the highest priority goes first", ignore_priorities),
        ("job-expired", "delivered", "an expired message is not delivered", ignore_expiry),
        ("job-purged", "delivered", "a purge settles the waiting messages", purge_nothing),
        ("job-cancelled", "released", "a cancelled job keeps its key until it ends", release_cancelled_jobs_at_once),
        ("job-cancelled", "unstarted", "a cancellation says whether the job had started", call_every_job_unstarted),
        ("job-counts", "wrong", "the counts omit settled messages", count_settled_messages),
        ("job-paused", "group", "a paused group receives nothing", overriding(paused=False)),
        ("job-paused", "key", "a paused key delivers nothing", overriding(paused_keys=())),
        ("job-rate", "ignored", "a group stays within its rate", overriding(rate="")),
        ("job-key-rate", "ignored", "a key stays within its rate", overriding(key_rate="")),
        ("job-concurrency", "ignored", "a group stays within its concurrency", overriding(concurrency=0)),
        ("job-key-concurrency", "ignored", "a key stays within its concurrency", overriding(key_concurrency=99)),
    )
}
