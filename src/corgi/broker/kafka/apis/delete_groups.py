"""DeleteGroups (42), versions 0 to 2: deletes empty groups of any protocol, with their offsets and filters."""

from functools import partial

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32
from corgi.broker.kafka.errors import Code, group_code_of
from corgi.broker.kafka.results import results_of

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


async def handle(call: Call[Request]) -> Response:
    """Respond once every deletion has succeeded or failed."""
    names = call.request.groups
    if len(names) > GROUPS_MAX:
        raise CorgiError("invalid-argument", f"a request names at most {GROUPS_MAX} groups")
    return Response(0, await results_of(call, names, partial(_delete, call), _failed))


async def _delete(call: Call[Request], name: str) -> Deleted:
    services = call.context.services
    refused = call.refusal(Operation.DELETE, Kind.GROUP, name)
    if refused:
        return Deleted(name, refused)
    await services.terms.attend_after_resets(name, call.session)
    await services.groups.deletions.delete(name, PATIENCE_S, drops_pending=True)
    return Deleted(name, Code.NONE)


def _failed(name: str, error: CorgiError) -> Deleted:
    return Deleted(name, group_code_of(error.kind.number))


API = Api(42, "DeleteGroups", (0, 2), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
