"""Dispatch of client requests, events and timers to the services of a node.

A request that fails as a whole gets an ErrorReply, and the connection stays open. An InvariantError is our own bug: it
propagates and stops the node. Messages applied in an event loop iteration are delivered in that iteration: ``applied``
wakes the waiting readers, and ``flush`` serves them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from corgi.base.errors import CorgiError, InvariantError
from corgi.base.ports import ClientSession, Message
from corgi.broker.service.host import PaxosGroup
from corgi.broker.service.service import Handler, Service, own
from corgi.broker.users.guard import Guard
from corgi.state.catalog import Catalog
from corgi.wire import messages as m

COUNT_INTERVAL_S = 0.25  # how far the node's counters may lag behind requests; this sets no timer


class Requests:
    """Routes each request to its handler, and each event to the services that override it."""

    def __init__(
        self, services: Sequence[Service], meta: Catalog, count: Callable[[str], None], counters: dict[str, float]
    ) -> None:
        """``services`` lists each service before those that build on it.

        ``flush`` runs in reverse order, so that work passed down is served in the same iteration. ``counters`` are the
        node's, and ``count`` adds to them.
        """
        self._services = services
        self._meta = meta
        self._count = count
        self._counters = counters
        self._counted_next = 0.0
        self._counts: dict[type, int] = {}
        self._handlers: dict[type, Handler] = {}
        for service in services:
            self._handlers.update(service.handlers())
        self._applied = own(services, Service.applied)
        self._topics_changed = own(services, Service.topics_changed)
        self._leader_changed = own(services, Service.leader_changed)
        self._closed = own(services, Service.client_closed)
        self._drained = own(services, Service.client_drained)
        self._advance = own(services, Service.advance)
        self._deadlines = own(services, Service.next_deadline)
        self._flush = own(services[::-1], Service.flush)

    # -- events --------------------------------------------------------------------------------------------------------

    def received(self, session: ClientSession, correlation: int, message: Message, payload: memoryview) -> None:
        """Handle a client's request, after authorizing it if its connection has a guard. Raises only InvariantError."""
        kind = type(message)
        handler = self._handlers.get(kind)
        try:
            if type(session) is Guard:
                permitted = session.authorize(correlation, message, payload)
                if permitted is None:
                    return
                message, payload = permitted
            if handler is None:
                raise CorgiError("invalid-argument", f"{kind.__name__} is not a request type")
            self._counts[kind] = self._counts.get(kind, 0) + 1
            handler(session, correlation, message, payload)
        except InvariantError:
            raise
        except CorgiError as error:
            self._fail(session, correlation, message, error)

    def session_closed(self, session: ClientSession) -> None:
        """Release everything that belongs to a client, except for writes in progress."""
        for closed in self._closed:
            closed(session)

    def session_drained(self, session: ClientSession) -> None:
        """Resume sending to a client whose buffer has drained."""
        for drained in self._drained:
            drained(session)

    def applied(self, group: PaxosGroup) -> None:
        """Notify the services that values were applied in ``group`` during this iteration."""
        if group.id == 0:
            names = self._meta.take_topic_changes()
            if names:
                for changed in self._topics_changed:
                    changed(names)
        for applied in self._applied:
            applied(group)

    def leader_changed(self, group: PaxosGroup) -> None:
        for changed in self._leader_changed:
            changed(group)

    def stopping(self) -> None:
        """Send subscribers and polls to other nodes. Writes in progress are still answered."""
        for service in self._services:
            service.stopping()

    # -- timers --------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Finish an iteration: serve the waiting readers within its limits, and notify metadata watchers."""
        for flush in self._flush:
            flush()

    def advance(self, now: float) -> None:
        """Run the timers that are due."""
        for advance in self._advance:
            advance(now)
        if now >= self._counted_next:
            self._counted_next = now + COUNT_INTERVAL_S
            self._counters.update(self.sums())

    def next_deadline(self) -> float | None:
        """Return the latest time at which ``advance`` and ``flush`` must be called (monotonic seconds)."""
        soonest = None
        for next_deadline in self._deadlines:
            deadline = next_deadline()
            if deadline is not None and (soonest is None or deadline < soonest):
                soonest = deadline
        return soonest

    def owner_of(self, deadline: float) -> str:
        """Return the name of the service that has this deadline, for diagnostics."""
        for service in self._services:
            if service.next_deadline() == deadline:
                return type(service).__name__
        return "the node"

    # -- counters -----------------------------------------------------------------------------------------------------

    def counters(self) -> dict[str, float]:
        """Return the totals since startup and the current gauges."""
        return {**self.sums(), **self.gauges()}

    def sums(self) -> dict[str, float]:
        """Return the monotonic counters. The node's own counters include them after a short delay.

        Comparing ``client_requests`` with ``delivered_batches`` shows whether consumers receive pushes or poll.
        """
        found: dict[str, float] = {"client_requests": sum(self._counts.values())}
        for service in self._services:
            found.update(service.sums())
        for kind, count in self._counts.items():
            found[f"client_requests_{kind.__name__.lower()}"] = count
        return found

    def gauges(self) -> dict[str, float]:
        """Return the current gauges of all services."""
        found: dict[str, float] = {}
        for service in self._services:
            found.update(service.gauges())
        return found

    def _fail(self, session: ClientSession, correlation: int, message: Message, error: CorgiError) -> None:
        """Reply to a request that failed as a whole, unless its type is never answered."""
        silent = isinstance(message, m.Credit) or (isinstance(message, m.Produce) and message.acks == 0)
        self._count("client_requests_failed")
        if not silent and not session.closed:
            session.reply(correlation, m.ErrorReply(error.kind.number, error.message))
