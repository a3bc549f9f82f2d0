"""The ready list and the timers of a node's services (ADR 52).

A service is *ready* when code has run in its scope, or when it has called ``wake``. Only then is it flushed and asked
for its deadline, and only at that deadline is it advanced. So an event costs nothing in the services that it does not
concern. Every PATROL_S, with a heartbeat, all services are advanced for their routine checks.

Invariant: no service has an earlier deadline than the one recorded here, unless it is ready (``forgotten``).
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf

from corgi.base.errors import InvariantError
from corgi.base.ports import Clock
from corgi.broker.node.hooks import Hook, overrides, run_timers
from corgi.broker.service.scopes import Scope, Scopes
from corgi.broker.service.service import Service

PATROL_S = 0.25
ASKS_MAX = 1_000  # for deadlines at a time; asking a service may wake it or another one again
ROUNDING_S = 0.002  # a deadline that is derived from a date in milliseconds varies by this much


class Agenda:
    """Services are identified by their rank in the order of registration.

    Attributes:
        ready: The ranks of the ready services.
        deadline: The earliest recorded deadline (monotonic seconds).
        hooks: By the name of the method of ``Service``, and then by rank.
    """

    def __init__(
        self, services: Sequence[Service], scope_of: Callable[[Service], Scope], scopes: Scopes, clock: Clock
    ) -> None:
        """``services`` lists each service before those that build on it."""
        self._services = services
        self._scopes = scopes
        self._clock = clock
        self.hooks: dict[str, dict[int, Hook]] = {"advance": {}, "next_deadline": {}, "flush": {}}
        self.ready: set[int] = set()
        self.deadline = inf
        self._deadlines: dict[int, float] = {}
        self.patrol_at = 0.0
        for rank, service in enumerate(services):
            self._register(rank, service, scope_of(service))
        self._with_heartbeats = [
            hook for rank, hook in self.hooks["advance"].items() if services[rank].checks_with_heartbeats
        ]
        self._flushes = sorted(self.hooks["flush"].items(), reverse=True)

    def _register(self, rank: int, service: Service, scope: Scope) -> None:
        for name, hooks in self.hooks.items():
            if overrides(service, name):
                hooks[rank] = Hook(scope, getattr(service, name))
        if rank in self.hooks["next_deadline"]:
            scope.wake = partial(self.ready.add, rank)
            service.attach(scope.wake)
            self.ready.add(rank)

    def flush(self) -> None:
        """Flush the ready services, in reverse order, so that work passed down is served in the same iteration."""
        ready = self.ready
        if self.deadline < inf and self.deadline <= (now := self._clock.now()):
            ready.update(self._due(now))  # work that is left over continues in every iteration
        for rank, hook in self._flushes:
            if rank in ready:
                run_timers(self._scopes, (hook,))

    def advance(self, now: float) -> bool:
        """Advance the services whose deadline has come. Return whether it was a patrol, which advances all."""
        if now >= self._scopes.due:
            self._scopes.advance(now)
        hooks = self.hooks["advance"]
        if now >= self.patrol_at:
            self.patrol_at = now + PATROL_S
            run_timers(self._scopes, hooks.values(), now)
            self.ready.update(self.hooks["next_deadline"])
            return True
        for hook in self._with_heartbeats:
            if not hook.scope.paused:
                self._scopes.call_as(hook.owner, hook.call, now)
        if self.ready:
            self.next_deadline()
        if now >= self.deadline:
            due = self._due(now)
            run_timers(self._scopes, [hooks[rank] for rank in due if rank in hooks], now)
            self.ready.update(due)
        return False

    def next_deadline(self) -> float:
        """Ask the ready services for their deadlines. Return when ``advance`` and ``flush`` are next due."""
        if self.ready:
            hooks = self.hooks["next_deadline"]
            deadlines = self._deadlines
            asks = others = 0
            while self.ready:
                rank = self.ready.pop()
                hook = hooks[rank]
                asks += 1
                if asks > ASKS_MAX:
                    others = len(self.ready)
                try:
                    deadline = None if hook.scope.paused else hook.call()
                    if asks > ASKS_MAX and len(self.ready) > others:  # a service that is only woken is not at fault
                        asks = 0
                        raise InvariantError("a service wakes itself or another whenever it is asked for its deadline")
                except Exception as error:  # noqa: BLE001 - ``Scopes.call_as``, inlined
                    hook.scope.fail(error)
                    deadline = self._clock.now()  # discarding may have left work for a flush
                if deadline is None:
                    deadlines.pop(rank, None)
                else:
                    deadlines[rank] = deadline
            self.deadline = min(deadlines.values(), default=inf)
        return self.deadline

    def _due(self, now: float) -> list[int]:
        return sorted([rank for rank, deadline in self._deadlines.items() if deadline <= now])

    # -- diagnostics ---------------------------------------------------------------------------------------------------

    def owner_of(self, deadline: float) -> str:
        """Return the name of the service that has this deadline."""
        for rank, recorded in self._deadlines.items():
            if recorded == deadline:
                return self.hooks["next_deadline"][rank].scope.subject.name
        return "the node"

    def forgotten(self) -> list[str]:
        """Poll all services, and return those that need to run sooner than is recorded. Only tests call this."""
        names = []
        for rank, hook in self.hooks["next_deadline"].items():
            if rank in self.ready or hook.scope.paused:
                continue
            deadline = self._services[rank].next_deadline()
            if rank in self.ready:  # the poll has read the clock, and found that it has stepped
                continue
            recorded = self._deadlines.get(rank, inf)
            if deadline is not None and max(deadline, self._clock.now()) + ROUNDING_S < recorded:
                names.append(hook.scope.subject.name)
        return names
