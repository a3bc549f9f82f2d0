"""DescribeClientQuotas (48), versions 0 and 1 (KIP-546): each user's quota in bytes per second.

A user has one quota for both directions, so it is reported under both of Kafka's names.
"""

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Float64, Int8, Int16, Int32
from corgi.broker.kafka.errors import Code

USER = "user"
BYTE_RATES = ("producer_byte_rate", "consumer_byte_rate")
_EXACT, _ANY = 0, 2  # 1 matches the default quota, which does not exist
_FLEXIBLE = 1


class Component(Body, frozen=True):
    entity_type: str
    match_type: Int8
    match: str | None


class Request(Body, frozen=True):
    components: tuple[Component, ...]
    strict: bool


class Entity(Body, frozen=True):
    entity_type: str
    name: str | None


class Value(Body, frozen=True):
    key: str
    value: Float64


class Entry(Body, frozen=True):
    entity: tuple[Entity, ...]
    values: tuple[Value, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32
    error: Int16
    message: str | None = None
    entries: tuple[Entry, ...] | None = None


def handle(call: Call[Request]) -> None:
    """Describe the users that have a quota and match the filter."""
    components = call.request.components
    if refused := call.refusal(Operation.DESCRIBE, Kind.CLUSTER, CLUSTER_NAME):
        call.answer(Response(0, refused, "you may not describe the cluster"))
    elif len({one.entity_type for one in components}) < len(components):
        call.answer(Response(0, Code.INVALID_REQUEST, "the filter names an entity type twice"))
    else:
        entries = [
            Entry((Entity(USER, name),), tuple([Value(key, float(user.bytes_per_s)) for key in BYTE_RATES]))
            for name, user in sorted(call.context.authority.policy.users.items())
            if user.bytes_per_s and _matches(call.request, name)
        ]
        call.answer(Response(0, Code.NONE, None, tuple(entries)))


def _matches(request: Request, user: str) -> bool:
    if not request.components:
        return not request.strict
    return all(
        one.entity_type == USER and (one.match_type == _ANY or (one.match_type == _EXACT and one.match == user))
        for one in request.components
    )


API = Api(48, "DescribeClientQuotas", (0, 1), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
