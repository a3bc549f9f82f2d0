"""FindCoordinator (10), versions 0 to 6: finds the node for a group or a transactional producer.

A group's coordinator is the leader of the Paxos group that stores it. Every node accepts transaction requests, and the
one named is closest to the record. There is always a node to name, because a replica that gets a request takes over if
there is no leader. The key type for share-partition coordinators, which only Kafka's brokers use, is refused.
"""

from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.base.ids import NodeId
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int8, Int16, Int32, Since, Until
from corgi.broker.kafka.context import Address
from corgi.broker.kafka.errors import Code
from corgi.core.state.consumers.coordinators import kept_in

GROUP, TRANSACTION = 0, 1
_RESOURCES = {GROUP: Kind.GROUP, TRANSACTION: Kind.TRANSACTIONAL_ID}
_FLEXIBLE = 3
_NOWHERE = (NodeId(-1), ("", -1))


class Request(Body, frozen=True):
    key: Annotated[str, Until(3)] = ""
    kind: Annotated[Int8, Since(1)] = GROUP
    keys: Annotated[tuple[str, ...], Since(4)] = ()


class Coordinator(Body, frozen=True):
    key: str
    node: Int32
    host: str
    port: Int32
    error: Int16
    message: str | None = None


class Response(Body, frozen=True):
    throttle_ms: Annotated[Int32, Since(1)] = 0
    error: Annotated[Int16, Until(3)] = 0
    message: Annotated[str | None, Since(1), Until(3)] = None
    node: Annotated[Int32, Until(3)] = -1
    host: Annotated[str, Until(3)] = ""
    port: Annotated[Int32, Until(3)] = -1
    coordinators: Annotated[tuple[Coordinator, ...], Since(4)] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond with the known leaders, once they are confirmed to be alive.

    Responses are sent in order, so an earlier long poll on the connection is completed at once. Otherwise:

    1. A commit of librdkafka learns that the coordinator has moved, and is queued again 100 ms later.
    2. This response arrives after that.
    3. The new address fails the queued commit.
    4. The client considers the new coordinator dead and asks again after its next poll, in an endless loop.
    """
    call.context.services.fetches.answer_now(call.session)
    await call.check_leaders()
    if call.version >= 4:
        results = []
        for key in call.request.keys:
            error, (node, (host, port)) = _find(call, key)
            results.append(Coordinator(key, node, host, port, error))
        return Response(coordinators=tuple(results))
    error, (node, (host, port)) = _find(call, call.request.key)
    return Response(0, error, None, node, host, port)


def _find(call: Call[Request], key: str) -> tuple[Code, tuple[NodeId, Address]]:
    context = call.context
    resource = _RESOURCES.get(call.request.kind)
    refused = Code.INVALID_REQUEST if resource is None else call.refusal(Operation.DESCRIBE, resource, key)
    if refused:
        return refused, _NOWHERE
    if call.request.kind == GROUP:
        home = kept_in(key, context.node.options.groups)
    else:
        home = context.services.transactions.decisions.home(key)
    node = context.lead(home, context.alive()).leader
    address = context.brokers(call.session.listener).get(node)
    return (Code.COORDINATOR_NOT_AVAILABLE, _NOWHERE) if address is None else (Code.NONE, (node, address))


API = Api(10, "FindCoordinator", (0, 6), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
