"""The scopes of a node's services and requests: what is discarded after an exception, and how it starts again.

A failed service discards its state at once, and its timers pause. It still receives requests and events. When it
restarts, it is notified of all topics and Paxos groups, because it may have missed an event.

A failed request may have left a service half changed too. That service is discarded only when the request's backoff
ends, so that a client which repeats the request cannot keep it from working.
"""

from collections.abc import Mapping, Sequence
from functools import partial

from corgi.broker.service.host import ServiceHost
from corgi.broker.service.scopes import Kind, Scope, Subject, modules_of
from corgi.broker.service.service import Service


class Supervisor:
    """Creates each scope on first use."""

    def __init__(self, host: ServiceHost, shared_state: Mapping[str, Sequence[Service]]) -> None:
        """``shared_state`` has, by package, the services whose state all code in that package changes."""
        self._host = host
        self._shared_state = shared_state
        self._services: dict[Service, Scope] = {}
        self._requests: dict[str, Scope] = {}

    def service_scope(self, service: Service) -> Scope:
        if service not in self._services:
            affected: dict[Service, None] = {}

            def discard(error: Exception) -> None:
                services = self._affected(service, error)
                affected.update(services)
                for each in services:
                    each.discard()
                    each.wake()

            subject = Subject(Kind.SERVICE, type(service).__name__)
            restart = partial(self._restart, affected)
            self._services[service] = Scope(self._host.scopes, subject, discard=discard, restart=restart)
        return self._services[service]

    def request_scope(self, name: str, handler: Service | None = None) -> Scope:
        """Return the scope of a type of request. Kafka's requests have no single ``handler``."""
        if name not in self._requests:
            affected: dict[Service, None] = {}

            def remember(error: Exception) -> None:
                affected.update(self._affected(handler, error))

            def restart() -> None:
                for service in affected:
                    self.service_scope(service).run(service.discard)
                self._restart(affected)

            subject = Subject(Kind.REQUEST, name)
            self._requests[name] = Scope(self._host.scopes, subject, discard=remember, restart=restart)
            if handler is not None:
                self._requests[name].wake = self.service_scope(handler).wake
        return self._requests[name]

    def _affected(self, service: Service | None, error: Exception) -> dict[Service, None]:
        """Return the services whose state the exception may have left half changed."""
        modules = modules_of(error)
        affected: dict[Service, None] = {}
        if service is not None:
            modules.add(type(service).__module__)
            affected[service] = None
        for package, services in self._shared_state.items():
            if any(module.startswith(f"{package}.") for module in modules):
                affected.update(dict.fromkeys(services))
        return affected

    def _restart(self, affected: dict[Service, None]) -> None:
        services = list(affected)
        affected.clear()
        for service in services:
            self.service_scope(service).run(self._notify, service)

    def _notify(self, service: Service) -> None:
        service.restart()
        service.topics_changed(list(self._host.meta.topics.by_name))
        for group in self._host.groups:
            service.leader_changed(group)
            if group.is_serving:
                service.values_applied(group)
                service.applied(group)
