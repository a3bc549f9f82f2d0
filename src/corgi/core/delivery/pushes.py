"""The registry of a node's push subscriptions, and the events that wake or end them."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.ports import ClientSession, Message
from corgi.core.delivery.committed import readable_end
from corgi.core.delivery.limits import CREDIT_MAX, SUBSCRIPTIONS_MAX
from corgi.core.delivery.ports import AppliedLog
from corgi.core.delivery.session import DeliveryCounters, DeliverySession, SessionContext
from corgi.core.delivery.turns import Schedule
from corgi.core.delivery.values import Values


class PushStatistics(NamedTuple):
    """The number of open sessions and of those at the tail, plus totals since the node started."""

    subscriptions: int
    begun: int
    at_tail: int
    frames: int
    batches: int
    bytes: int
    to_tail: int
    to_catching_up: int
    out_of_credit: int


class Pushes:
    """Delivery sessions, indexed by client and by partition. A session is in both indexes or in neither."""

    __slots__ = ("_by_client", "_context", "_make_ended", "_schedule", "by_partition")

    def __init__(
        self,
        schedule: Schedule,
        values: Values,
        make_deliver: Callable[[int, Offset, tuple[int, ...], Offset, str, Offset], Message],
        make_ended: Callable[[int, int, str], Message],
    ) -> None:
        self._schedule = schedule
        self._make_ended = make_ended
        self._context = SessionContext(values, DeliveryCounters(), make_deliver, schedule.wake, self.end)
        self._by_client: dict[ClientSession, dict[int, DeliverySession]] = {}
        self.by_partition: dict[tuple[TopicId, int], dict[DeliverySession, None]] = {}

    def subscribe(
        self,
        client: ClientSession,
        subscription: int,
        log: AppliedLog,
        group: GroupId,
        offset: Offset,
        credit: int,
        *,
        committed: bool = True,
    ) -> DeliverySession:
        """Start pushing from ``offset`` at the end of this iteration. Raises "invalid-argument" if the id is in use."""
        sessions = self._by_client.setdefault(client, {})
        if subscription in sessions:
            raise CorgiError("invalid-argument", f"subscription {subscription} is in use on this connection")
        if len(sessions) >= SUBSCRIPTIONS_MAX:
            text = f"a connection may subscribe to at most {SUBSCRIPTIONS_MAX} partitions"
            raise CorgiError("too-many-subscriptions", text)
        self._context.counters.begun += 1
        session = DeliverySession(client, subscription, log, group, offset, credit, self._context, committed=committed)
        sessions[subscription] = session
        self.by_partition.setdefault((log.topic, log.partition), {})[session] = None
        self._schedule.wake(session)
        return session

    def grant(self, client: ClientSession, subscription: int, credit: int) -> None:
        """Add credit. An unknown subscription is ignored; an invalid amount ends the subscription."""
        session = self._by_client.get(client, {}).get(subscription)
        if session is None:
            return
        if credit <= 0 or not session.grant(credit):
            error = CorgiError(
                "invalid-argument",
                f"cannot grant {credit} bytes of credit: a grant must be positive and the total at most {CREDIT_MAX}",
            )
            self.end(session, error.kind.number, error.message)
        elif session.offset < readable_end(session.log, committed=session.committed):
            self._schedule.wake(session)

    def unsubscribe(self, client: ClientSession, subscription: int) -> bool:
        """Remove a subscription. Return False if it does not exist."""
        session = self._by_client.get(client, {}).get(subscription)
        if session is None:
            return False
        self._remove(session)
        return True

    def appended(self, log: AppliedLog) -> None:
        """Wake the subscribers of ``log``, which has grown or closed."""
        sessions = self.by_partition.get((log.topic, log.partition))
        if sessions is not None:
            wake = self._schedule.wake
            for session in sessions:
                if not session.queued:
                    wake(session)

    def end_all(self, number: int, message: str) -> None:
        """End all subscriptions, because the node is stopping."""
        for session in list(self.sessions()):
            self.end(session, number, message)

    def end(self, session: DeliverySession, number: int, message: str) -> None:
        """End a subscription and send the reason to the subscriber."""
        if not session.ended:
            self._remove(session)
            session.client.push(self._make_ended(session.subscription, number, message), ())

    def clients(self) -> list[ClientSession]:
        """Return the clients that have a subscription."""
        return list(self._by_client)

    def client_closed(self, client: ClientSession) -> None:
        for session in list(self._by_client.get(client, {}).values()):
            self._remove(session)

    def sessions(self) -> Iterator[DeliverySession]:
        for sessions in self._by_client.values():
            yield from sessions.values()

    def statistics(self) -> PushStatistics:
        counters = self._context.counters
        sessions = list(self.sessions())
        return PushStatistics(
            len(sessions),
            counters.begun,
            sum(session.tail for session in sessions),
            counters.frames,
            counters.batches,
            counters.bytes,
            counters.to_tail,
            counters.to_catching_up,
            counters.out_of_credit,
        )

    def _remove(self, session: DeliverySession) -> None:
        session.ended = True
        self._context.values.forget(session)
        by_client = self._by_client[session.client]
        del by_client[session.subscription]
        if not by_client:
            del self._by_client[session.client]
        key = (session.log.topic, session.log.partition)
        by_partition = self.by_partition[key]
        del by_partition[session]
        if not by_partition:
            del self.by_partition[key]
