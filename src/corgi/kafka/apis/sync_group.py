"""SyncGroup (14), versions 0 to 5: the leader sends all assignments, and each member receives its own."""

from __future__ import annotations

from typing import Annotated

from corgi.auth.access import Kind, Operation
from corgi.broker.consumers.classic.member import Sync, Synced
from corgi.kafka.api import Api, Call, bodies
from corgi.kafka.codec import Body, Int16, Int32, Since
from corgi.kafka.errors import group_code_of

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


def handle(call: Call[Request]) -> None:
    """Respond once the assignments are in the group's record and their partitions are claimed."""
    said = call.request
    refused = call.refusal(Operation.READ, Kind.GROUP, said.group)
    if refused:
        call.answer(Response(0, refused))
        return

    def synced(result: Synced) -> None:
        error = group_code_of(result.error)
        call.answer(Response(0, error, result.protocol_type or None, result.protocol or None, result.assignment))

    assignments = {one.member: one.assignment for one in said.assignments}
    request = Sync(
        said.member, said.instance or "", said.generation, said.protocol_type or "", said.protocol or "", assignments
    )
    call.context.services.classic.sync(call.session, said.group, request, synced)


API = Api(14, "SyncGroup", (0, 5), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
