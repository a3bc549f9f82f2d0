"""Heartbeat (12), versions 0 to 4: keeps a classic member's session alive, and signals rebalances."""

from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Since
from corgi.broker.kafka.errors import group_code_of
from corgi.broker.service.waits import result_or

_FLEXIBLE = 4


class Request(Body, frozen=True):
    group: str = ""
    generation: Int32 = -1
    member: str = ""
    instance: Annotated[str | None, Since(3)] = None


class Response(Body, frozen=True):
    throttle_ms: Annotated[Int32, Since(1)] = 0
    error: Int16 = 0


async def handle(call: Call[Request]) -> Response:
    """Respond at once, unless the coordinator's term is still starting."""
    request = call.request
    refused = call.refusal(Operation.READ, Kind.GROUP, request.group)
    if refused:
        return Response(0, refused)
    who = (request.member, request.instance or "")
    answered = call.context.services.classic.heartbeat(call.session, request.group, who, request.generation)
    return Response(0, group_code_of(await result_or(answered, lambda error: error.kind.number)))


API = Api(12, "Heartbeat", (0, 4), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
