"""The service that passes applied batches to ``delivery``, for subscriptions and for fetches that wait."""

from collections.abc import Callable
from typing import override

from corgi.base.errors import InvariantError
from corgi.base.ids import GroupId
from corgi.base.ports import ClientSession
from corgi.base.wake import Wake
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.scopes import Kind, Scope, Subject
from corgi.broker.service.service import Service
from corgi.core.delivery.polls import Polls
from corgi.core.delivery.ports import ObjectParts, ReadCachedValue, ReadValue
from corgi.core.delivery.pushes import Pushes
from corgi.core.delivery.turns import Job, Schedule
from corgi.core.delivery.values import Values
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire.messages import Deliver, SubscriptionEnded


class DeliveryService(Service):
    """Owns the readers that wait for messages: ``pushes`` for subscriptions, and ``polls`` for fetches."""

    def __init__(self, host: ServiceHost, read: ReadValue, read_cached: ReadCachedValue, objects: ObjectParts) -> None:
        """``read`` returns the value of a slot, from memory or from disk. ``read_cached`` never waits."""
        self._host = host
        self._job_scope = Scope(host.scopes, Subject(Kind.REQUEST, "delivery"))
        self.schedule = Schedule(self._job_failed)
        self.values = Values(read, lambda group, slot: host.groups[group].slots.length(slot), read_cached, objects)
        self.pushes = Pushes(self.schedule, self.values, Deliver, SubscriptionEnded)
        self.polls = Polls(self.schedule, self.values)
        self.when_appended: Callable[[GroupId, PartitionLog], None] = lambda _group, _log: None

    @property
    def has_readers(self) -> bool:
        return bool(self.pushes.by_partition or self.polls.by_partition or self.polls.watchlists.by_log)

    @override
    def attach(self, wake: Wake) -> None:
        self.wake = self.schedule.on_work = self.values.on_work = wake

    @override
    def values_applied(self, group: PaxosGroup) -> None:
        pushes, polls = self.pushes, self.polls
        for log in group.machine.take_appended():
            if pushes.by_partition:
                pushes.appended(log)
            if polls.by_partition or polls.watchlists.by_log:
                polls.appended(log)
            if log.settings.queues or log.settings.cleanup != "delete":  # plain topics do not pay for the call
                self.when_appended(group.id, log)

    @override
    def client_closed(self, client: ClientSession) -> None:
        self.polls.client_closed(client)
        self.schedule.remove(client)

    @override
    def client_drained(self, client: ClientSession) -> None:
        self.schedule.drained(client)

    @override
    def stopping(self) -> None:
        self.polls.answer_all()

    @override
    def discard(self) -> None:
        """Disconnect the waiting readers, which may have missed a batch. They continue from their own offsets."""
        for client in dict.fromkeys(self.pushes.clients() + self.polls.clients()):
            client.fail(InvariantError("the delivery of messages has failed on this node"))

    def _job_failed(self, job: Job, error: Exception) -> None:
        self._host.scopes.failed((self._job_scope, job.client), error)

    @override
    def advance(self, now: float) -> None:
        self.polls.advance(now)
        self.schedule.advance(now)

    @override
    def next_deadline(self) -> float | None:
        if self.values.can_admit:
            return self._host.clock.now()
        polls, schedule = self.polls.next_deadline(), self.schedule.next_deadline(self._host.clock.now())
        if polls is None or schedule is None:
            return schedule if polls is None else polls
        return min(polls, schedule)

    @override
    def flush(self) -> None:
        self.schedule.run(self._host.clock.now())
        self.values.admit()

    @override
    def sums(self) -> dict[str, float]:
        pushes = self.pushes.statistics()
        return {
            "delivered_batches": pushes.batches,
            "delivered_bytes": pushes.bytes,
            "delivered_frames": pushes.frames,
            "delivery_sessions_begun": pushes.begun,
            "delivery_to_tail": pushes.to_tail,
            "delivery_to_catching_up": pushes.to_catching_up,
            "delivery_out_of_credit": pushes.out_of_credit,
            "delivery_parkings": self.schedule.parkings,
            "cold_reads": self.values.cold_reads,
            "cold_cache_hits": self.values.cold_hits,
        }

    @override
    def gauges(self) -> dict[str, float]:
        pushes = self.pushes.statistics()
        return {
            "delivery_subscriptions": pushes.subscriptions,
            "delivery_at_tail": pushes.at_tail,
            "delivery_catching_up": pushes.subscriptions - pushes.at_tail,
            "delivery_clients_parked": self.schedule.clients_parked,
            "fetches_waiting": len(self.polls),
            "cold_bytes_held": self.values.cached_bytes,
        }
