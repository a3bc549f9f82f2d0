"""DeleteGroups (42), versions 0 to 2: deletes empty groups of any protocol, with their committed offsets."""

from __future__ import annotations

from collections.abc import Callable

from corgi.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.broker.consumers.terms import Term
from corgi.kafka.api import Api, Call, bodies
from corgi.kafka.codec import Body, Int16, Int32
from corgi.kafka.errors import Code, group_code_of

PATIENCE_S = 10.0
GROUPS_MAX = 10_000
_FLEXIBLE = 2


class Request(Body, frozen=True):
    groups: tuple[str, ...] = ()


class Deleted(Body, frozen=True):
    group: str
    error: Int16


class Response(Body, frozen=True):
    throttle_ms: Int32 = 0
    results: tuple[Deleted, ...] = ()


def handle(call: Call[Request]) -> None:
    """Respond once every deletion has succeeded or failed."""
    names = call.request.groups
    if len(names) > GROUPS_MAX:
        call.close(CorgiError("invalid-argument", f"a request names at most {GROUPS_MAX} groups"))
        return
    results: dict[int, Deleted] = {}

    def ended(place: int, code: Code) -> None:
        results[place] = Deleted(names[place], code)
        if len(results) == len(names):
            call.answer(Response(0, tuple([results[i] for i in range(len(names))])))

    if not names:
        call.answer(Response())
    for place, name in enumerate(names):
        _delete(call, name, lambda code, place=place: ended(place, code))  # type: ignore[misc]


def _delete(call: Call[Request], name: str, done: Callable[[Code], None]) -> None:
    services = call.context.services
    refused = call.refusal(Operation.DELETE, Kind.GROUP, name)
    if refused:
        done(refused)
        return

    def go(_: Term) -> None:
        services.groups.changes.delete(name, PATIENCE_S, lambda error, _text: done(group_code_of(error)))

    services.classic.at(call.session, name, go, lambda error: done(group_code_of(error)))


API = Api(42, "DeleteGroups", (0, 2), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
