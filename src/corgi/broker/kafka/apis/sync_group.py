"""SyncGroup (14), versions 0 to 5: the leader sends all assignments, and each member receives its own."""

from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.broker.consumers.classic.member import Sync, Synced
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Since
from corgi.broker.kafka.errors import group_code_of
from corgi.broker.service.waits import result_or

_FLEXIBLE = 4


class Assignment(Body, frozen=True):
    member: str
    assignment: bytes


class Request(Body, frozen=True):
    group: str = ""
    generation: Int32 = -1
    member: str = ""
    instance: Annotated[str | None, Since(3)] = None
    protocol_type: Annotated[str | None, Since(5)] = None
    protocol: Annotated[str | None, Since(5)] = None
    assignments: tuple[Assignment, ...] = ()


class Response(Body, frozen=True):
    throttle_ms: Annotated[Int32, Since(1)] = 0
    error: Int16 = 0
    protocol_type: Annotated[str | None, Since(5)] = None
    protocol: Annotated[str | None, Since(5)] = None
    assignment: bytes = b""


async def handle(call: Call[Request]) -> Response:
    """Respond once the assignments are in the group's record and their partitions are transferred."""
    request = call.request
    refused = call.refusal(Operation.READ, Kind.GROUP, request.group)
    if refused:
        return Response(0, refused)
    assignments = {entry.member: entry.assignment for entry in request.assignments}
    sync = Sync(
        request.member,
        request.instance or "",
        request.generation,
        request.protocol_type or "",
        request.protocol or "",
        assignments,
    )
    syncing = call.context.services.classic.sync(call.session, request.group, sync)
    result = await result_or(syncing, lambda error: Synced(error.kind.number))
    code = group_code_of(result.error)
    return Response(0, code, result.protocol_type or None, result.protocol or None, result.assignment)


API = Api(14, "SyncGroup", (0, 5), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
