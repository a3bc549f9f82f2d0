"""The methods of services, each with the scope in which the node calls it (``service/scopes``)."""

from collections.abc import Callable, Iterable
from typing import Any

from corgi.broker.service.scopes import Owner, Scope, Scopes
from corgi.broker.service.service import Service


class Hook:
    """A method of a service, and the scope in which it runs."""

    __slots__ = ("call", "owner", "scope")

    def __init__(self, scope: Scope, call: Callable[..., Any]) -> None:
        self.scope = scope
        self.owner: Owner = (scope, None)
        self.call = call


def overrides(service: Service, name: str) -> bool:
    """Return whether the service implements this hook. The others are never called."""
    return getattr(type(service), name) is not getattr(Service, name)


def run_timers(scopes: Scopes, hooks: Iterable[Hook], *arguments: object) -> None:
    """Call the hooks of the services that are not in a backoff."""
    outer = scopes.current
    for hook in hooks:
        if not hook.scope.paused:
            scopes.current = hook.owner
            try:
                hook.call(*arguments)
            except Exception as error:  # noqa: BLE001 - ``Scopes.call_as``, inlined
                hook.scope.fail(error)
    scopes.current = outer
