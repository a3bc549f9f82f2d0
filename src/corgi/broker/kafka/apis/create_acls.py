"""CreateAcls (30), versions 1 to 3: adds access rules to the user directory."""

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.base.auth.directory import Edit
from corgi.base.errors import CorgiError
from corgi.broker.kafka.acls import CHANGE_TIMEOUT_S, Entry, change_code, record_from
from corgi.broker.kafka.api import AnyCall, Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int8, Int16, Int32
from corgi.broker.kafka.errors import Code
from corgi.broker.service.waits import failure_of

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


async def submit(call: AnyCall, edits: list[Edit]) -> tuple[Code, str | None]:
    """Apply edits atomically, and return the code and the message."""
    failure = await failure_of(_apply(call, edits))
    if failure is None:
        return Code.NONE, None
    return change_code(failure.kind.number), failure.message


async def _apply(call: AnyCall, edits: list[Edit]) -> None:
    await call.context.services.users.changes.submit(call.session.caller, call.api.name, edits, CHANGE_TIMEOUT_S)


async def handle(call: Call[Request]) -> Response:
    """Create the valid rules together, and report each invalid one."""
    rules = call.request.rules
    refusal = refusal_for_changes(call)
    if refusal is not None:
        return Response(0, (Result(*refusal),) * len(rules))
    records = []
    invalid = {}
    for i, rule in enumerate(rules):
        entry = Entry(
            rule.resource, rule.name, rule.pattern, rule.principal, rule.host, rule.operation, rule.permission
        )
        try:
            record = record_from(entry)
            call.context.services.users.changes.validate(Edit("grant", rules=(record,)))
            records.append(record)
        except CorgiError as error:
            invalid[i] = Result(Code.INVALID_REQUEST, error.message)
    result = Result(Code.NONE, None)
    if records:
        result = Result(*await submit(call, [Edit("grant", rules=tuple(records))]))
    return Response(0, tuple([invalid.get(i, result) for i in range(len(rules))]))


API = Api(30, "CreateAcls", (1, 3), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
