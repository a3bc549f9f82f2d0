"""AlterClientQuotas (49), versions 0 and 1 (KIP-546): sets and removes a user's quota in bytes per second."""

from functools import partial

from corgi.base.auth.directory import Edit
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.apis.alter_user_scram_credentials import IN_FILE
from corgi.broker.kafka.apis.create_acls import refusal_for_changes, submit
from corgi.broker.kafka.apis.describe_client_quotas import BYTE_RATES, USER, Entity
from corgi.broker.kafka.codec import Body, Float64, Int16, Int32
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.results import results_of, too_many
from corgi.broker.users.changes import BYTES_PER_S_MIN, QUOTA_MAX

_FLEXIBLE = 1


class Change(Body, frozen=True):
    key: str
    value: Float64
    remove: bool


class Entry(Body, frozen=True):
    entity: tuple[Entity, ...]
    changes: tuple[Change, ...]


class Request(Body, frozen=True):
    entries: tuple[Entry, ...]
    validate_only: bool


class Result(Body, frozen=True):
    error: Int16
    message: str | None
    entity: tuple[Entity, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32
    results: tuple[Result, ...]


async def handle(call: Call[Request]) -> Response:
    entries = call.request.entries
    refusal = refusal_for_changes(call)
    excess = too_many(len(entries))
    if refusal is None and excess is not None:
        refusal = Code.POLICY_VIOLATION, excess.message
    if refusal is not None:
        return Response(0, tuple([Result(*refusal, entry.entity) for entry in entries]))
    return Response(0, await results_of(call, entries, partial(_change, call)))


async def _change(call: Call[Request], entry: Entry) -> Result:
    edit = _edit(call, entry)
    if not isinstance(edit, Edit):
        return Result(*edit, entry.entity)
    if call.request.validate_only:
        return Result(Code.NONE, None, entry.entity)
    code, text = await submit(call, [edit])
    return Result(code, text, entry.entity)


def _edit(call: Call[Request], entry: Entry) -> Edit | tuple[Code, str]:
    """Return the edit for one user, or why there is none."""
    policy = call.context.authority.policy
    if [one.entity_type for one in entry.entity] != [USER] or (name := entry.entity[0].name) is None:
        return Code.INVALID_REQUEST, "quotas belong to named users; there are none for client ids, IPs or defaults"
    if name in policy.file_users:
        return Code.POLICY_VIOLATION, IN_FILE
    if name not in policy.users:
        return Code.RESOURCE_NOT_FOUND, "there is no such user"
    if any(one.key not in BYTE_RATES for one in entry.changes):
        return Code.INVALID_REQUEST, f"the only quotas are {' and '.join(BYTE_RATES)}"
    if not all(one.remove or BYTES_PER_S_MIN <= one.value <= QUOTA_MAX for one in entry.changes):
        return Code.INVALID_REQUEST, f"a quota must be {BYTES_PER_S_MIN:,} to {QUOTA_MAX:,} bytes per second"
    rates = {0 if one.remove else int(one.value) for one in entry.changes}
    if len(rates) != 1:
        return Code.INVALID_REQUEST, "a user has one quota for both directions, so give exactly one value"
    return Edit("update-user", name, bytes_per_s=rates.pop())


API = Api(49, "AlterClientQuotas", (0, 1), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
