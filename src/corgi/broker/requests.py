"""The way of clients' requests to the services of a node, and of its facts, its time and the ends of its turns.

A request that fails as a whole is answered with an ErrorReply and leaves the connection as it is; a fault of our own
(InvariantError) goes up and stops the node. What was applied in a turn leaves in the same turn: ``applied`` wakes those
who wait for it, ``flush`` serves them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from corgi.base.errors import CorgiError, InvariantError
from corgi.base.ports import ClientSession, Message
from corgi.broker.service.host import PaxosGroup
from corgi.broker.service.service import Handler, Service, own
from corgi.state.catalog import Catalog
from corgi.wire import messages as m

COUNT_INTERVAL_S = 0.25  # how late the node's counters may tell of requests; no wake-up of its own


class Requests:
    """Everything that clients ask of a node."""

    def __init__(
        self, services: Sequence[Service], meta: Catalog, count: Callable[[str], None], counters: dict[str, float]
    ) -> None:
        """``services``: those that others build upon come first. A turn ends the other way round, so that what one
        hands down is served in it. ``counters`` are the node's, ``count`` adds to them."""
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

    # -- facts --------------------------------------------------------------------------------------------------------

    def received(self, session: ClientSession, correlation: int, message: Message, payload: memoryview) -> None:
        """One request of a client. Raises InvariantError only."""
        kind = type(message)
        handler = self._handlers.get(kind)
        try:
            if handler is None:
                raise CorgiError("invalid-argument", f"a {kind.__name__} is not a request that a node answers")
            self._counts[kind] = self._counts.get(kind, 0) + 1
            handler(session, correlation, message, payload)
        except InvariantError:
            raise
        except CorgiError as error:
            self._fail(session, correlation, message, error)

    def session_closed(self, session: ClientSession) -> None:
        """The client is gone: nothing of it stays, except writes under way."""
        for closed in self._closed:
            closed(session)

    def session_drained(self, session: ClientSession) -> None:
        """The client takes bytes again."""
        for drained in self._drained:
            drained(session)

    def applied(self, group: PaxosGroup) -> None:
        """Values were applied in ``group`` in this turn."""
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
        """The node stops: subscribers and polls go elsewhere; writes under way are still answered."""
        for service in self._services:
            service.stopping()

    # -- time ---------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """End of a turn: serve who waits, within the turn's bounds, and tell the watchers."""
        for flush in self._flush:
            flush()

    def advance(self, now: float) -> None:
        """Run what is due."""
        for advance in self._advance:
            advance(now)
        if now >= self._counted_next:
            self._counted_next = now + COUNT_INTERVAL_S
            self._counters.update(self.sums())

    def next_deadline(self) -> float | None:
        """When ``advance`` and ``flush`` must be called at the latest (monotonic seconds)."""
        soonest = None
        for next_deadline in self._deadlines:
            deadline = next_deadline()
            if deadline is not None and (soonest is None or deadline < soonest):
                soonest = deadline
        return soonest

    def owner_of(self, deadline: float) -> str:
        """The service that has this deadline, for who looks for a fault."""
        for service in self._services:
            if service.next_deadline() == deadline:
                return type(service).__name__
        return "the node"

    # -- counters -----------------------------------------------------------------------------------------------------

    def counters(self) -> dict[str, float]:
        """Sums since the start and how things stand now."""
        return {**self.sums(), **self.gauges()}

    def sums(self) -> dict[str, float]:
        """What only grows; also among the node's own counters, a moment late.

        ``client_requests`` against ``delivered_batches`` tells whether consumers are pushed to or ask.
        """
        found: dict[str, float] = {"client_requests": sum(self._counts.values())}
        for service in self._services:
            found.update(service.sums())
        for kind, count in self._counts.items():
            found[f"client_requests_{kind.__name__.lower()}"] = count
        return found

    def gauges(self) -> dict[str, float]:
        """How things stand."""
        found: dict[str, float] = {}
        for service in self._services:
            found.update(service.gauges())
        return found

    def _fail(self, session: ClientSession, correlation: int, message: Message, error: CorgiError) -> None:
        """Answer a request that failed as a whole; those that are never answered fail silently."""
        silent = isinstance(message, m.Credit) or (isinstance(message, m.Produce) and message.acks == 0)
        self._count("client_requests_failed")
        if not silent and not session.closed:
            session.reply(correlation, m.ErrorReply(error.kind.number, error.message))
