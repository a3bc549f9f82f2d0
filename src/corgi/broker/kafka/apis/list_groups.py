"""ListGroups (16), versions 0 to 5: lists the groups that this node coordinates; clients ask every node.

Native groups are listed as KIP-848 consumer groups. A group that only has committed offsets has no protocol type.
"""

from functools import partial
from typing import Annotated, Union

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.broker.consumers.protocol import TYPE
from corgi.broker.consumers.queries import NAMES, Named, NamesOf
from corgi.broker.consumers.share_groups import ShareGroup
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Since
from corgi.broker.kafka.errors import Code, group_code_of
from corgi.broker.service.queries import QueryResults
from corgi.broker.service.waits import result_or
lazy from corgi.broker.consumers.terms import CoordinatedGroup
lazy from corgi.broker.node.node import Node

CONFIRM_S = 10.0
_FLEXIBLE = 3
_CLASSIC = "classic"
_CONSUMER = "consumer"
_SHARE = "share"

Coordinated = Union[Named, "CoordinatedGroup", ShareGroup]


class Request(Body, frozen=True):
    states: Annotated[tuple[str, ...], Since(4)] = ()
    types: Annotated[tuple[str, ...], Since(5)] = ()


class Group(Body, frozen=True):
    group: str
    protocol_type: str
    state: Annotated[str, Since(4)]
    type: Annotated[str, Since(5)] = _CLASSIC


class Response(Body, frozen=True):
    throttle_ms: Annotated[Int32, Since(1)] = 0
    error: Int16 = 0
    groups: tuple[Group, ...] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond once the leaders of all Paxos groups have reported their group names."""
    return await result_or(_list(call), lambda error: Response(0, group_code_of(error.kind.number)))


async def _list(call: Call[Request]) -> Response:
    node = call.context.node
    led = tuple([group.id for group in node.groups if group.replica.leading])
    names = await node.services.queries.query_all(call.session, NAMES, NamesOf(node.options.groups, led), CONFIRM_S)
    names.check()
    groups: dict[str, Group] = {}
    await call.for_each(_coordinated(node, names), partial(_add, groups))
    states = {state.lower() for state in call.request.states}
    types = {kind.lower() for kind in call.request.types}
    everything = call.may(Operation.DESCRIBE, Kind.CLUSTER, CLUSTER_NAME)
    listed = [
        groups[name]
        for name in sorted(groups)
        if (everything or call.may(Operation.DESCRIBE, Kind.GROUP, name))
        and (not states or groups[name].state.lower() in states)
        and (not types or groups[name].type in types)
    ]
    return Response(0, Code.NONE, tuple(listed))


def _coordinated(node: Node, names: QueryResults[Named]) -> list[Coordinated]:
    """Return the groups that this node coordinates.

    A group may appear several times: for its record, its cursors, its settled sets and its members.
    """
    services = node.services
    named = sorted(names.all(), key=lambda entry: (entry.recorded is None, entry.settles is not None))
    return [*named, *services.share_groups.groups(), *services.classic.coordinated()]


def _add(groups: dict[str, Group], entry: Coordinated) -> None:
    name = entry.name
    is_active = name in groups and groups[name].state != "Empty"
    if isinstance(entry, ShareGroup):
        if not is_active:
            groups[name] = Group(name, _SHARE, "Stable", _SHARE)
    elif not isinstance(entry, Named):
        has_share_members = is_active and groups[name].type == _SHARE
        if entry.occupied or (name in groups and not has_share_members):
            groups[name] = Group(name, entry.group.protocol_type, entry.group.state.value)
    elif entry.settles is not None and not is_active:
        groups[name] = Group(name, _SHARE, "Empty", _SHARE)
    elif entry.recorded is None:
        groups.setdefault(name, Group(name, "", "Empty"))
    elif entry.recorded.kind == "share":
        groups.setdefault(name, Group(name, _SHARE, "Empty", _SHARE))
    else:
        state = "Stable" if entry.recorded.members else "Empty"
        classic = entry.recorded.kind == "classic"
        groups[name] = Group(name, entry.recorded.protocol, state) if classic else Group(name, TYPE, state, _CONSUMER)


API = Api(16, "ListGroups", (0, 5), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
