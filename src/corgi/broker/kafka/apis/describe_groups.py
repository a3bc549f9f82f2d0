"""DescribeGroups (15), versions 0 to 6: the members of groups, with their metadata and assignments.

Clients send it to each group's coordinator. A missing group is "Dead", from version 6 on with an error. A native group
is reported with the protocol "corgi", and its assignments are encoded like those of Kafka's consumers.
"""

from functools import partial
from typing import Annotated

import msgspec

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.broker.consumers.group import ConsumerGroup
from corgi.broker.consumers.protocol import TYPE, encode_assignment, encode_subscription
from corgi.broker.consumers.terms import CoordinatedGroup
from corgi.broker.kafka.acls import NOT_ASKED
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Since
from corgi.broker.kafka.errors import Code, group_code_of
from corgi.broker.kafka.results import results_of

GROUPS_MAX = 10_000
_FLEXIBLE = 5
_MISSING_SINCE = 6


class Request(Body, frozen=True):
    groups: tuple[str, ...] = ()
    operations: Annotated[bool, Since(3)] = False


class Member(Body, frozen=True):
    member: str
    instance: Annotated[str | None, Since(4)]
    client: str
    host: str
    metadata: bytes
    assignment: bytes


class Group(Body, frozen=True):
    error: Int16 = 0
    message: Annotated[str | None, Since(6)] = None
    group: str = ""
    state: str = ""
    protocol_type: str = ""
    protocol: str = ""
    members: tuple[Member, ...] = ()
    operations: Annotated[Int32, Since(3)] = NOT_ASKED


class Response(Body, frozen=True):
    throttle_ms: Annotated[Int32, Since(1)] = 0
    groups: tuple[Group, ...] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond once all groups are described."""
    names = call.request.groups
    if len(names) > GROUPS_MAX:
        raise CorgiError("invalid-argument", f"a request names at most {GROUPS_MAX} groups")
    groups = list(await results_of(call, names, partial(_describe, call), partial(_failed, call)))
    for i, group in enumerate(groups):
        if call.request.operations and group.error != Code.GROUP_AUTHORIZATION_FAILED:
            groups[i] = msgspec.structs.replace(group, operations=call.operations(Kind.GROUP, group.group))
    return Response(0, tuple(groups))


async def _describe(call: Call[Request], name: str) -> Group:
    services = call.context.services
    refused = call.refusal(Operation.DESCRIBE, Kind.GROUP, name)
    if refused:
        return Group(refused, None, name)
    term = await services.terms.attend(name, call.session)
    coordinated = services.classic.find(term, name)
    if coordinated is not None:
        return _classic(coordinated)
    native = services.coordinator.find(name)
    if native is None:
        native = services.coordinator.group(name, await services.coordinator.query_progress(None, name))
    return _native(call, native)


def _failed(call: Call[Request], name: str, error: CorgiError) -> Group:
    if error.code != "unknown-group":
        return Group(group_code_of(error.kind.number), None, name)
    code = Code.GROUP_ID_NOT_FOUND if call.version >= _MISSING_SINCE else Code.NONE
    return Group(code, error.message, name, "Dead")


def _classic(coordinated: CoordinatedGroup) -> Group:
    group = coordinated.group
    members = [
        Member(
            one.name, one.instance or None, one.client, one.host, one.metadata(group.protocol), one.assignment
        )
        for one in group.members.values()
    ]  # fmt: skip
    return Group(
        0, None, coordinated.name, group.state.value, group.protocol_type, group.protocol, tuple(members)
    )  # fmt: skip


def _native(call: Call[Request], group: ConsumerGroup) -> Group:
    topics = call.context.services.router.topics.by_id
    members = []
    for name, member in sorted(group.members.items()):
        held = sorted({(topics[topic].name, partition) for topic, partition, _ in member.shown if topic in topics})
        members.append(
            Member(
                name, member.stored.instance or None, member.stored.client, "",
                encode_subscription(member.stored.topics), encode_assignment(held),
            )
        )  # fmt: skip
    states = {"empty": "Empty", "stable": "Stable", "rebalancing": "PreparingRebalance"}
    return Group(0, None, group.name, states[group.state], TYPE, "corgi" if members else "", tuple(members))


API = Api(15, "DescribeGroups", (0, 6), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
