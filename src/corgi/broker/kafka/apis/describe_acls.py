"""DescribeAcls (29), versions 1 to 3: lists the access rules of the directory and of this node's configuration.

If the cluster has neither, the response is SECURITY_DISABLED, which consoles tolerate.
"""

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.broker.kafka.acls import Entry, Filter, entry_of
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int8, Int16, Int32
from corgi.broker.kafka.errors import Code

NO_RULES = "the cluster has no users or access rules"
_FLEXIBLE = 2


class Request(Body, frozen=True):
    resource: Int8
    name: str | None
    pattern: Int8
    principal: str | None
    host: str | None
    operation: Int8
    permission: Int8


class Rule(Body, frozen=True):
    principal: str
    host: str
    operation: Int8
    permission: Int8


class Resource(Body, frozen=True):
    resource: Int8
    name: str
    pattern: Int8
    rules: tuple[Rule, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32
    error: Int16
    message: str | None
    resources: tuple[Resource, ...] = ()


def handle(call: Call[Request]) -> None:
    request, policy = call.request, call.context.authority.policy
    if not policy.has_rules and call.session.caller.unfiltered:
        call.answer(Response(0, Code.SECURITY_DISABLED, NO_RULES))
        return
    refused = call.refusal(Operation.DESCRIBE, Kind.CLUSTER, CLUSTER_NAME)
    if refused:
        call.answer(Response(0, refused, "you may not describe the cluster"))
        return
    wanted = Filter(
        request.resource, request.name, request.pattern, request.principal, request.host,
        request.operation, request.permission
    )  # fmt: skip
    if not wanted.sound:
        call.answer(Response(0, Code.INVALID_REQUEST, "the filter has an unknown type or operation"))
        return
    found: dict[tuple[int, str, int], list[Entry]] = {}
    for entry in map(entry_of, policy.access.rules):
        if wanted.takes(entry):
            found.setdefault((entry.resource, entry.name, entry.pattern), []).append(entry)
    resources = [
        Resource(
            *place, tuple([Rule(one.principal, one.host, one.operation, one.permission) for one in rules])
        )
        for place, rules in found.items()
    ]  # fmt: skip
    call.answer(Response(0, Code.NONE, None, tuple(resources)))


API = Api(29, "DescribeAcls", (1, 3), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
