"""``Service``, the base class through which a node passes requests, events and time to its services."""

from collections.abc import Collection, Sequence

from corgi.base.ports import ClientSession
from corgi.base.wake import NO_WAKE, Wake
from corgi.broker.service.host import PaxosGroup


class Service:
    """One area of client functionality. Subclasses override the methods that they need; the others are never called.

    All methods run on the node's thread, in registration order, except for ``flush``, which runs in reverse order.

    Nothing is polled (``broker/node/agenda``). ``flush`` and ``next_deadline`` are called after code has run in the
    service's scope: its request handlers, its callbacks, and its hooks except the two for applied values. Any other
    code that gives it work or an earlier deadline must call ``wake``.
    """

    wake: Wake = NO_WAKE
    checks_with_heartbeats = False  # its routine checks cannot wait for a patrol

    def attach(self, wake: Wake) -> None:
        """Receive the function that puts this service on the ready list. Override it to pass that on to its parts."""
        self.wake = wake

    def handler_parts(self) -> Sequence[object]:
        """Return the parts of this service that declare requests (``access/declarations``), besides itself."""
        return ()

    def values_applied(self, group: PaxosGroup) -> None:
        """Handle any values that were applied in a Paxos group during this iteration."""

    def applied(self, group: PaxosGroup) -> None:
        """Like ``values_applied``, but not called if the values have only appended to topics without queues."""

    def topics_changed(self, names: Collection[str]) -> None:
        """Handle topics that were created, changed or deleted during this iteration."""

    def leader_changed(self, group: PaxosGroup) -> None:
        """Handle a new leader of a Paxos group."""

    def client_closed(self, client: ClientSession) -> None:
        """Release everything that belongs to the client, except for writes in progress."""

    def client_drained(self, client: ClientSession) -> None:
        """Resume sending to a client whose buffer has drained."""

    def stopping(self) -> None:
        """Send waiting clients to other nodes, because this one is stopping."""

    def advance(self, now: float) -> None:
        """Run the timers that are due. Called at the deadline, and with each patrol for routine checks."""

    def next_deadline(self) -> float | None:
        """Return the latest time at which ``advance`` must be called (monotonic seconds): now, if work is left."""
        return None

    def flush(self) -> None:
        """Finish an event loop iteration. A service that overrides this also overrides ``next_deadline``."""

    def discard(self) -> None:
        """Drop the state that an exception may have left half changed. Callbacks from before may still arrive."""

    def restart(self) -> None:
        """Start again after ``discard``. The hooks for topics, leaders and applied values are called next."""

    def sums(self) -> dict[str, float]:
        """Return the service's monotonic counters."""
        return {}

    def gauges(self) -> dict[str, float]:
        """Return the service's current gauges."""
        return {}
