"""``handles``, the declaration of a native request: its handler, permission, feature level, audit record and filters.

The message class in ``wire`` has the rest: the request's number, its reply and the bounds of its fields.

Invariant: a request whose declaration has no permission is denied on every connection that has a guard.
"""

import inspect
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

from corgi.base.errors import InvariantError
from corgi.base.levels import Level
from corgi.broker.access.check import Check, Narrowed
from corgi.broker.access.entries import Entry, NameOf
from corgi.wire.catalog import reply_of
from corgi.wire.messages import WireMessage, WireRequest

type Permission[M: WireRequest] = Callable[[Check, M, memoryview], Narrowed | None]
type AuditRule[M: WireRequest] = Callable[[M, NameOf], Entry | None]
Filter = Callable[[Check, Any], Any]


class Feature(NamedTuple):
    """The feature level that a request needs. ``name`` completes "feature level N is required for".

    The request has the fields ``topic`` and ``partition``, and only that partition's leader handles it.
    """

    level: Level
    name: str


@dataclass(frozen=True, slots=True)
class Declaration:
    """The arguments of ``handles``. ``filters`` has the filter of each type of reply or push."""

    request: type[WireRequest]
    permission: Permission[Any] | None
    feature: Feature | None
    audit: AuditRule[Any] | None
    filters: Mapping[type, Filter]
    messaging: bool
    before_login: bool


class DeclaredMethod(NamedTuple):
    """A handler. It is looked up by its name, so that a test or a mutant can replace it."""

    name: str
    takes_payload: bool
    returns_reply: bool
    declaration: Declaration


class Declarations:
    """The declarations of a node, as its guards look them up.

    Attributes:
        requests: By the type of the request.
        filters: By the type of the reply or push.
    """

    __slots__ = ("filters", "requests")

    def __init__(self, declarations: Iterable[Declaration]) -> None:
        self.requests: dict[type, Declaration] = {}
        self.filters: dict[type, Filter] = {}
        for declaration in declarations:
            if declaration.request in self.requests:
                raise InvariantError(f"the request {declaration.request.__name__} is declared twice")
            self.requests[declaration.request] = declaration
            for kind, keep in declaration.filters.items():
                if self.filters.setdefault(kind, keep) is not keep:
                    raise InvariantError(f"the message {kind.__name__} has two different filters")


def handles[M: WireRequest, Method: Callable[..., Any]](
    request: type[M],
    *,
    permission: Permission[M] | None = None,
    feature: Feature | None = None,
    audit: AuditRule[M] | None = None,
    reply_filter: Filter | None = None,
    push_filters: Mapping[type[WireMessage], Filter] | None = None,
    messaging: bool = False,
    before_login: bool = False,
) -> Callable[[Method], Method]:
    """Declare a method of a service as the handler of a request.

    The method takes ``client`` and the request, and ``payload`` if the request has one. It is a coroutine that returns
    the reply (``service/replies``), or a function that checks the request and returns such a coroutine. A CorgiError
    from the coroutine is sent in the reply, and one from the function as an ErrorReply: nothing has been written.
    On a hot path, the method instead returns None, takes ``correlation`` after ``client``, and replies itself.

    It stays an ordinary method: code that calls it directly gets none of the checks below.

    Args:
        request: The message class.
        permission: Raises CorgiError to deny the request, returns None to allow it, or returns the part that is
            allowed. ``access.permissions`` has the common ones. Without it, the request is denied.
        feature: The feature level below which the request is refused.
        audit: Returns the audit log's entry for the request, or None. It is written if the request succeeds.
        reply_filter: Returns the reply without what the caller may not describe.
        push_filters: The same for each type of push that the request causes. None drops the push.
        messaging: The request publishes or consumes. All others count more against a user's quota.
        before_login: The request needs no login.
    """
    filters: dict[type, Filter] = {}
    if reply_filter is not None:
        filters[reply_of(request)] = reply_filter
    if push_filters is not None:
        filters.update(push_filters.items())
    declaration = Declaration(request, permission, feature, audit, filters, messaging, before_login)

    def declare(method: Method) -> Method:
        earlier: object = method  # declarations may be stacked
        pending = earlier if isinstance(earlier, _PendingMethod) else _PendingMethod(method)
        pending.declarations.append(declaration)
        return cast("Method", pending)

    return declare


def declared_methods(owner: object) -> tuple[DeclaredMethod, ...]:
    """Return the handlers that an object's class declares."""
    return getattr(owner, "_declared_methods", ())


class _PendingMethod:
    """A declared method until its class exists. It then records its declarations there, and restores the function."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self.declarations: list[Declaration] = []

    def __set_name__(self, owner: Any, name: str) -> None:
        signature = inspect.signature(self._function)
        takes_payload = "payload" in signature.parameters
        returns_reply = signature.return_annotation not in (None, "None", signature.empty)
        added = [DeclaredMethod(name, takes_payload, returns_reply, declaration) for declaration in self.declarations]
        owner._declared_methods = (*declared_methods(owner), *added)
        setattr(owner, name, self._function)
