"""DeleteAcls (31), versions 1 to 3: deletes the matching access rules from the user directory."""

from corgi.base.auth.directory import Edit
from corgi.base.auth.policy import record_of
from corgi.broker.kafka import acls
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.apis.create_acls import refusal_for_changes, submit
from corgi.broker.kafka.codec import Body, Int8, Int16, Int32
from corgi.broker.kafka.errors import Code

FILTERS_MAX = 100  # each is compared with every rule
IN_FILE = "the rule is in the configuration file; to manage it at run time, first run: corgi user import"
_FLEXIBLE = 2


class Filter(Body, frozen=True):
    resource: Int8
    name: str | None
    pattern: Int8
    principal: str | None
    host: str | None
    operation: Int8
    permission: Int8


class Request(Body, frozen=True):
    filters: tuple[Filter, ...]


class Match(Body, frozen=True):
    error: Int16
    message: str | None
    resource: Int8
    name: str
    pattern: Int8
    principal: str
    host: str
    operation: Int8
    permission: Int8


class Result(Body, frozen=True):
    error: Int16
    message: str | None
    matches: tuple[Match, ...] = ()


class Response(Body, frozen=True):
    throttle_ms: Int32
    results: tuple[Result, ...]


async def handle(call: Call[Request]) -> Response:
    refusal = refusal_for_changes(call)
    policy = call.context.authority.policy
    if refusal is None and len(call.request.filters) > FILTERS_MAX:
        refusal = Code.POLICY_VIOLATION, f"a request may have at most {FILTERS_MAX} filters"
    if refusal is not None:
        return Response(0, (Result(*refusal),) * len(call.request.filters))
    filters = [
        acls.Filter(f.resource, f.name, f.pattern, f.principal, f.host, f.operation, f.permission)
        for f in call.request.filters
    ]
    entries = {rule: acls.entry_of(rule) for rule in policy.access.rules}
    matched = [[rule for rule, entry in entries.items() if f.sound and f.takes(entry)] for f in filters]
    revoked = {record_of(rule): None for rules in matched for rule in rules if rule not in policy.file_rules}
    verdict: tuple[Code, str | None] = (Code.NONE, None)
    if revoked:
        verdict = await submit(call, [Edit("revoke", rules=tuple(revoked))])
    results = []
    for rule_filter, rules in zip(filters, matched, strict=True):
        if not rule_filter.sound:
            results.append(Result(Code.INVALID_REQUEST, "the filter has an unknown type or operation"))
            continue
        matches = []
        for rule in rules:
            code, why = (Code.POLICY_VIOLATION, IN_FILE) if rule in policy.file_rules else verdict
            matches.append(Match(code, why, *entries[rule]))
        results.append(Result(Code.NONE, None, tuple(matches)))
    return Response(0, tuple(results))


API = Api(31, "DeleteAcls", (1, 3), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
