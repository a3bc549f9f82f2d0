"""LeaveGroup (13), versions 0 to 5: removes a member, or from version 3 on several, by member or instance id."""

from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Since, Until
from corgi.broker.kafka.errors import Code, group_code_of
from corgi.broker.service.waits import result_or

_FLEXIBLE = 4
_BATCH_SINCE = 3


class Leaving(Body, frozen=True):
    member: str = ""
    instance: str | None = None
    reason: Annotated[str | None, Since(5)] = None


class Request(Body, frozen=True):
    group: str = ""
    member: Annotated[str, Until(2)] = ""
    members: Annotated[tuple[Leaving, ...], Since(3)] = ()


class Left(Body, frozen=True):
    member: str
    instance: str | None
    error: Int16


class Response(Body, frozen=True):
    throttle_ms: Annotated[Int32, Since(1)] = 0
    error: Int16 = 0
    members: Annotated[tuple[Left, ...], Since(3)] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond at once. The other members learn of the change through their heartbeats."""
    request = call.request
    refused = call.refusal(Operation.READ, Kind.GROUP, request.group)
    if refused:
        return Response(0, refused)
    return await result_or(_leave(call), lambda error: Response(0, group_code_of(error.kind.number)))


async def _leave(call: Call[Request]) -> Response:
    request = call.request
    leaving = request.members if call.version >= _BATCH_SINCE else (Leaving(request.member),)
    identities = [(member.member, member.instance or "") for member in leaving]
    errors = await call.context.services.classic.leave(call.session, request.group, identities)
    if call.version < _BATCH_SINCE:
        return Response(0, group_code_of(errors[0]))
    results = [
        Left(member.member, member.instance, group_code_of(error))
        for member, error in zip(leaving, errors, strict=True)
    ]
    return Response(0, Code.NONE, tuple(results))


API = Api(13, "LeaveGroup", (0, 5), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
