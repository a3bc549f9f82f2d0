"""CreateAcls (30), versions 1 to 3: adds access rules to the user directory."""

from __future__ import annotations

from collections.abc import Callable

from corgi.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.base.directory import Edit
from corgi.base.errors import CorgiError
from corgi.kafka.acls import CHANGE_TIMEOUT_S, Entry, change_code, record_from
from corgi.kafka.api import AnyCall, Api, Call, bodies
from corgi.kafka.codec import Body, Int8, Int16, Int32
from corgi.kafka.errors import Code

NOT_ENFORCED = "this listener has no login and enforces no access rules"
_FLEXIBLE = 2


class Wanted(Body, frozen=True):
    resource: Int8
    name: str
    pattern: Int8
    principal: str
    host: str
    operation: Int8
    permission: Int8


class Request(Body, frozen=True):
    rules: tuple[Wanted, ...]


class Result(Body, frozen=True):
    error: Int16
    message: str | None


class Response(Body, frozen=True):
    throttle_ms: Int32
    results: tuple[Result, ...]


def refusal_for_changes(call: AnyCall) -> tuple[Code, str] | None:
    """Return why this client may not change users or rules. On an open listener, the code is SECURITY_DISABLED."""
    caller = call.session.caller
    if caller.mode == "off" and caller.principal.method == "none":
        return Code.SECURITY_DISABLED, NOT_ENFORCED
    refused = call.refusal(Operation.ALTER, Kind.CLUSTER, CLUSTER_NAME)
    return (refused, "you may not alter the cluster") if refused else None


def submit(call: AnyCall, edits: list[Edit], then: Callable[[Code, str | None], None]) -> None:
    """Apply edits atomically, and pass the result to ``then``."""

    def done(error: int, text: str) -> None:
        then(change_code(error), text or None)

    try:
        call.context.services.users.changes.submit(call.session.caller, call.api.name, edits, CHANGE_TIMEOUT_S, done)
    except CorgiError as error:
        done(error.kind.number, error.message)


def handle(call: Call[Request]) -> None:
    """Create the valid rules together, and report each invalid one."""
    wanted, refusal = call.request.rules, refusal_for_changes(call)
    if refusal is not None:
        call.answer(Response(0, (Result(*refusal),) * len(wanted)))
        return
    records, invalid = [], {}
    for at, one in enumerate(wanted):
        try:
            record = record_from(
                Entry(one.resource, one.name, one.pattern, one.principal, one.host, one.operation, one.permission)
            )
            call.context.services.users.changes.validate(Edit("grant", rules=(record,)))
            records.append(record)
        except CorgiError as error:
            invalid[at] = Result(Code.INVALID_REQUEST, error.message)

    def answer(code: Code, text: str | None) -> None:
        call.answer(Response(0, tuple([invalid.get(at) or Result(code, text) for at in range(len(wanted))])))

    if records:
        submit(call, [Edit("grant", rules=tuple(records))], answer)
    else:
        answer(Code.NONE, None)


API = Api(30, "CreateAcls", (1, 3), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
