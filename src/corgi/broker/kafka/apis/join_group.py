"""JoinGroup (11), versions 0 to 9: joins or rejoins a classic group; the response starts a new generation.

From version 4 on, a client first gets a member id to join with (KIP-394). From version 5 on, a member may be static and
outlive its process (KIP-345). From version 9 on, a leader may be asked to skip the assignment (KIP-814). Version 0 has
no rebalance timeout, so the session timeout is used.
"""

from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.broker.consumers.classic.member import Join, Joined
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, NullSince, Since
from corgi.broker.kafka.errors import group_code_of
from corgi.broker.service.waits import result_or

_FLEXIBLE = 6
_IDS_SINCE, _SKIPS_SINCE = 4, 9


class Protocol(Body, frozen=True):
    name: str
    metadata: bytes


class Request(Body, frozen=True):
    group: str = ""
    session_ms: Int32 = 0
    rebalance_ms: Annotated[Int32, Since(1)] = -1
    member: str = ""
    instance: Annotated[str | None, Since(5)] = None
    protocol_type: str = ""
    protocols: tuple[Protocol, ...] = ()
    reason: Annotated[str | None, Since(8)] = None


class Member(Body, frozen=True):
    member: str = ""
    instance: Annotated[str | None, Since(5)] = None
    metadata: bytes = b""


class Response(Body, frozen=True):
    throttle_ms: Annotated[Int32, Since(2)] = 0
    error: Int16 = 0
    generation: Int32 = -1
    protocol_type: Annotated[str | None, Since(7)] = None
    protocol: Annotated[str | None, NullSince(7)] = ""
    leader: str = ""
    skip_assignment: Annotated[bool, Since(9)] = False
    member: str = ""
    members: tuple[Member, ...] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond when the rebalance completes."""
    request = call.request
    refused = call.refusal(Operation.READ, Kind.GROUP, request.group)
    if refused:
        return Response(0, refused, member=request.member)
    rebalance_ms = request.session_ms if request.rebalance_ms < 0 else request.rebalance_ms
    join = Join(
        request.member, request.instance or "", call.client_id, call.host,
        request.session_ms, rebalance_ms, request.protocol_type,
        tuple([(protocol.name, protocol.metadata) for protocol in request.protocols]),
        takes_ids=call.version >= _IDS_SINCE, skips=call.version >= _SKIPS_SINCE,
    )  # fmt: skip
    joining = call.context.services.classic.join(call.session, request.group, join)
    result = await result_or(joining, lambda error: Joined(error.kind.number, join.member))
    null = None if call.version >= 7 else ""
    members = tuple([Member(name, instance or None, metadata) for name, instance, metadata in result.members])
    return Response(
        0, group_code_of(result.error), result.generation, result.protocol_type or None,
        result.protocol or null, result.leader, result.skip_assignment, result.member, members,
    )  # fmt: skip


API = Api(11, "JoinGroup", (0, 9), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
