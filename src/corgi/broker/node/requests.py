"""Dispatch of client requests and events to the services of a node, each in its scope (``service/scopes``).

A request that is refused as a whole gets an ErrorReply, and the connection stays open. Messages applied in an event
loop iteration are delivered in that iteration: ``applied`` wakes the waiting readers, and ``agenda`` serves them.
"""

from collections.abc import Sequence
from typing import cast

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ports import ClientSession, Message
from corgi.broker.access.declarations import Declarations
from corgi.broker.node.agenda import Agenda
from corgi.broker.node.handlers import handlers_of
from corgi.broker.node.hooks import Hook, overrides
from corgi.broker.node.supervisor import Supervisor
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.scopes import Kind, Scope, Subject, is_refusal
from corgi.broker.service.service import Service
from corgi.broker.users.guard import Guard
from corgi.wire import messages as m
from corgi.wire import user_messages as u
from corgi.wire.node_messages import ListNodes
from corgi.wire.tls_messages import DescribeTls

EVENTS = (
    "values_applied",
    "applied",
    "topics_changed",
    "leader_changed",
    "client_closed",
    "client_drained",
    "stopping",
)
# What an operator needs to see why the cluster has not reached SERVED, and to name a member that is gone.
BEFORE_SERVING: frozenset[type] = frozenset(
    (m.Ping, m.Metadata, m.Status, m.RaiseLevel, u.Login, u.WhoAmI, ListNodes, DescribeTls)
)
READINGS = ("sums", "gauges")  # they change nothing, so their failure does not affect the service


class Requests:
    """Routes each request to its handler, and each event to the services that override it.

    Attributes:
        handlers: By request type.
        declarations: What the services have declared about those requests.
        hooks: By the name of the method of ``Service``.
    """

    def __init__(
        self,
        services: Sequence[Service],
        supervisor: Supervisor,
        host: ServiceHost,
        router: PartitionRouter,
        counters: dict[str, float],
    ) -> None:
        """``services`` lists each service before those that build on it. ``counters`` are the node's."""
        self._host = host
        self._meta = host.meta
        self._scopes = host.scopes
        self._supervisor = supervisor
        self._counters = counters
        self.agenda = Agenda(services, supervisor.service_scope, host.scopes, host.clock)
        self._counts: dict[type, int] = {}
        self.handlers: dict[type, Hook] = {}
        declarations = []
        for service in services:
            for declaration, handler in handlers_of(service, host, router):
                scope = supervisor.request_scope(declaration.request.__name__, service)
                self.handlers[declaration.request] = Hook(scope, handler)
                declarations.append(declaration)
        self.declarations = Declarations(declarations)
        self._unknown = Hook(supervisor.request_scope("of an unknown type"), _refuse_unknown)
        self.hooks = {name: self._hooks(services, name) for name in (*EVENTS, *READINGS)}
        self._hooks_of_any_value = [*self.hooks["values_applied"], *self.hooks["applied"]]

    def _hooks(self, services: Sequence[Service], name: str) -> list[Hook]:
        overriding = [service for service in services if overrides(service, name)]
        return [Hook(self._scope(service, name), getattr(service, name)) for service in overriding]

    def _scope(self, service: Service, hook_name: str) -> Scope:
        if hook_name in READINGS:
            return Scope(self._scopes, Subject(Kind.SERVICE, f"{type(service).__name__} metrics"))
        return self._supervisor.service_scope(service)

    # -- events --------------------------------------------------------------------------------------------------------

    def received(self, session: ClientSession, correlation: int, message: Message, payload: memoryview) -> None:
        """Handle a client's request, after authorizing it if its connection has a guard."""
        kind = type(message)
        handler = self.handlers.get(kind, self._unknown)
        scopes = self._scopes
        outer = scopes.current
        owner = scopes.current = (handler.scope, session)
        try:
            if type(session) is Guard:
                permitted = session.authorize(correlation, message, payload)
                if permitted is None:
                    return
                message, payload = permitted
            if self._meta.level < levels.SERVED and kind not in BEFORE_SERVING:
                raise levels.not_served()
            self._counts[kind] = self._counts.get(kind, 0) + 1
            handler.scope.wake()
            handler.call(session, correlation, message, payload)
        except Exception as error:  # noqa: BLE001 - ``Scopes.call_as``, inlined
            if is_refusal(error):
                scopes.call_as(owner, self._fail, session, correlation, message, cast("CorgiError", error))
            else:
                scopes.failed(owner, error)
        finally:
            scopes.current = outer

    def session_closed(self, session: ClientSession) -> None:
        """Release everything that belongs to a client, except for writes in progress."""
        self._notify("client_closed", session)
        self._host.driver.client_closed(session)

    def session_drained(self, session: ClientSession) -> None:
        """Resume sending to a client whose buffer has drained."""
        self._notify("client_drained", session)

    def applied(self, group: PaxosGroup) -> None:
        """Notify the services that values were applied in ``group`` during this iteration."""
        machine = group.machine
        hooks = self._hooks_of_any_value if machine.eventful or group.id == 0 else self.hooks["values_applied"]
        machine.eventful = False
        if group.id == 0:
            names = self._host.meta.take_topic_changes()
            if names:
                self._notify("topics_changed", names)
        scopes = self._scopes
        outer = scopes.current
        for hook in hooks:
            scopes.current = hook.owner
            try:
                hook.call(group)
            except Exception as error:  # noqa: BLE001 - ``_notify``, inlined
                hook.scope.fail(error)
        scopes.current = outer

    def leader_changed(self, group: PaxosGroup) -> None:
        self._notify("leader_changed", group)

    def stopping(self) -> None:
        """Send subscribers and polls to other nodes. Writes in progress are still answered."""
        self._notify("stopping")

    def _notify(self, name: str, *arguments: object) -> None:
        for hook in self.hooks[name]:
            self._scopes.call_as(hook.owner, hook.call, *arguments)

    def advance(self, now: float) -> None:
        """Run the services' timers. The node's counters follow the services' with each patrol."""
        if self.agenda.advance(now):
            self._counters.update(self.sums())

    # -- counters -----------------------------------------------------------------------------------------------------

    def counters(self) -> dict[str, float]:
        """Return the totals since startup and the current gauges."""
        return {**self.sums(), **self.gauges()}

    def sums(self) -> dict[str, float]:
        """Return the monotonic counters. The node's own counters include them after a short delay.

        Comparing ``client_requests`` with ``delivered_batches`` shows whether consumers receive pushes or poll.
        """
        found: dict[str, float] = {"client_requests": sum(self._counts.values())}
        found.update(self._read("sums"))
        for kind, count in self._counts.items():
            found[f"client_requests_{kind.__name__.lower()}"] = count
        return found

    def gauges(self) -> dict[str, float]:
        """Return the current gauges of all services."""
        return self._read("gauges")

    def gauges_of(self, service: Service) -> dict[str, float]:
        """Return one service's gauges, or none if they fail."""
        readings: dict[str, float] = {}
        self._scope(service, "gauges").run(lambda: readings.update(service.gauges()))
        return readings

    def _read(self, name: str) -> dict[str, float]:
        readings: dict[str, float] = {}
        for hook in self.hooks[name]:
            try:
                readings.update(hook.call())
            except Exception as error:  # noqa: BLE001 - the status must work when a service does not
                hook.scope.fail(error)
        return readings

    def _fail(self, session: ClientSession, correlation: int, message: Message, error: CorgiError) -> None:
        """Reply to a request that failed as a whole, unless its type is never answered."""
        silent = isinstance(message, m.Credit) or (isinstance(message, m.Produce) and message.acks == 0)
        self._host.count("client_requests_failed")
        if not silent and not session.closed:
            session.reply(correlation, m.ErrorReply(error.kind.number, error.message))


def _refuse_unknown(_session: ClientSession, _correlation: int, message: Message, _payload: memoryview) -> None:
    raise CorgiError("invalid-argument", f"{type(message).__name__} is not a request type")
