"""ListGroups (16), versions 0 to 5: lists the groups that this node coordinates; clients ask every node.

Native groups are listed as KIP-848 consumer groups. A group that only has committed offsets has no protocol type.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Union

from corgi.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.base.errors import CorgiError
from corgi.broker.consumers.protocol import TYPE
from corgi.broker.consumers.queries import NAMES, Named, NamesOf
from corgi.broker.consumers.share_groups import ShareGroup
from corgi.broker.service.queries import QueryResults
from corgi.kafka.api import Api, Call, bodies
from corgi.kafka.codec import Body, Int16, Int32, Since
from corgi.kafka.errors import Code, group_code_of

if TYPE_CHECKING:
    from corgi.broker.consumers.terms import CoordinatedGroup
    from corgi.broker.node.node import Node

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


def handle(call: Call[Request]) -> None:
    """Respond once the leaders of all Paxos groups have reported their group names."""
    node = call.context.node

    def on_result(names: QueryResults[Named]) -> None:
        if names.error:
            call.answer(Response(0, group_code_of(names.error)))
            return
        states = {state.lower() for state in call.request.states}
        types = {kind.lower() for kind in call.request.types}
        everything = call.may(Operation.DESCRIBE, Kind.CLUSTER, CLUSTER_NAME)
        found: dict[str, Group] = {}

        def end() -> None:
            on_result = [
                found[name]
                for name in sorted(found)
                if (everything or call.may(Operation.DESCRIBE, Kind.GROUP, name))
                and (not states or found[name].state.lower() in states)
                and (not types or found[name].type in types)
            ]
            call.answer(Response(0, Code.NONE, tuple(on_result)))

        call.in_steps(_coordinated(node, names), lambda one: _add(found, one), end)

    led = tuple([group.id for group in node.groups if group.replica.leading])
    try:
        node.services.queries.ask_all(call.session, NAMES, NamesOf(node.options.groups, led), CONFIRM_S, on_result)
    except CorgiError as error:
        call.answer(Response(0, group_code_of(error.kind.number)))


def _coordinated(node: Node, names: QueryResults[Named]) -> list[Coordinated]:
    """Return the groups that this node coordinates.

    A group may appear several times: for its record, its cursors, its settled sets and its members.
    """
    services = node.services
    named = sorted(names.all(), key=lambda one: (one.recorded is None, one.settles is not None))
    return [*named, *services.share_groups.groups(), *services.classic.coordinated()]


def _add(found: dict[str, Group], one: Coordinated) -> None:
    name = one.name
    if isinstance(one, ShareGroup):
        found[name] = Group(name, _SHARE, "Stable", _SHARE)
    elif not isinstance(one, Named):
        if one.occupied or name in found:
            found[name] = Group(name, one.group.protocol_type, one.group.state.value)
    elif one.settles is not None:
        found[name] = Group(name, _SHARE, "Empty", _SHARE)
    elif one.recorded is None:
        found.setdefault(name, Group(name, "", "Empty"))
    elif one.recorded.kind == "share":
        found.setdefault(name, Group(name, _SHARE, "Empty", _SHARE))
    else:
        state = "Stable" if one.recorded.members else "Empty"
        classic = one.recorded.kind == "classic"
        found[name] = Group(name, one.recorded.protocol, state) if classic else Group(name, TYPE, state, _CONSUMER)


API = Api(16, "ListGroups", (0, 5), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
