"""ConsumerGroupDescribe (69), versions 0 and 1: describes groups whose partitions the coordinator assigns.

These are Corgi's native groups, with native or KIP-848 members. A classic group is reported as not found, and clients
then use DescribeGroups.
"""

from collections.abc import Iterable
from functools import partial
from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.broker.consumers.assignment import UNIFORM, Unit
from corgi.broker.consumers.group import ConsumerGroup, Member
from corgi.broker.kafka.acls import NOT_ASKED
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int8, Int16, Int32, Since, Uuid
from corgi.broker.kafka.errors import Code, group_code_of
from corgi.broker.kafka.results import results_of, too_many

_STATES = {"empty": "Empty", "stable": "Stable", "rebalancing": "Reconciling"}
_OF_THIS_PROTOCOL = 1


class Request(Body, frozen=True):
    groups: tuple[str, ...]
    operations: bool


class Assigned(Body, frozen=True):
    topic_id: Uuid
    topic: str
    partitions: tuple[Int32, ...]


class Assignment(Body, frozen=True):
    topics: tuple[Assigned, ...] = ()


class DescribedMember(Body, frozen=True):
    member: str
    instance: str | None
    rack: str | None
    epoch: Int32
    client: str
    host: str
    topics: tuple[str, ...]
    pattern: str | None
    assignment: Assignment
    target: Assignment
    type: Annotated[Int8, Since(1)] = _OF_THIS_PROTOCOL


class Group(Body, frozen=True):
    error: Int16 = 0
    message: str | None = None
    group: str = ""
    state: str = ""
    epoch: Int32 = 0
    assignment_epoch: Int32 = 0
    assignor: str = UNIFORM
    members: tuple[DescribedMember, ...] = ()
    operations: Int32 = NOT_ASKED


class Response(Body, frozen=True):
    throttle_ms: Int32
    groups: tuple[Group, ...]


async def handle(call: Call[Request]) -> Response:
    """Respond once all groups are described. Clients send this to each group's coordinator."""
    names = call.request.groups
    if (excess := too_many(len(names))) is not None:
        return Response(0, tuple([Group(Code.POLICY_VIOLATION, excess.message, name) for name in names]))
    return Response(0, await results_of(call, names, partial(_describe, call), _failed))


def _failed(name: str, error: CorgiError) -> Group:
    return Group(group_code_of(error.kind.number), None, name)


async def _describe(call: Call[Request], name: str) -> Group:
    refused = call.refusal(Operation.DESCRIBE, Kind.GROUP, name)
    if refused:
        return Group(refused, None, name)
    term = await call.context.services.terms.attend(name, call.session)
    if name not in term.classic:
        call.context.services.coordinator.find(name)  # an empty group is loaded on demand
    if name not in term.groups or name in term.classic:
        return Group(Code.GROUP_ID_NOT_FOUND, f"there is no native or KIP-848 consumer group {name!r}", name, "Dead")
    return _group(call, term.groups[name])


def _group(call: Call[Request], group: ConsumerGroup) -> Group:
    topics = {topic for member in group.members.values() for topic in member.stored.topics}
    refused = [code for topic in topics if (code := call.refusal(Operation.DESCRIBE, Kind.TOPIC, topic))]
    if refused:
        return Group(refused[0], "the group reads topics that you may not describe", group.name)
    operations = call.operations(Kind.GROUP, group.name) if call.request.operations else NOT_ASKED
    members = tuple([_member(call, name, member) for name, member in sorted(group.members.items())])
    epoch = max([group.epoch, *[member.epoch for member in members]])
    return Group(0, None, group.name, _STATES[group.state], epoch, epoch, group.assignor, members, operations)


def _member(call: Call[Request], name: str, member: Member) -> DescribedMember:
    epoch, host = (0, "") if member.epochs is None else (member.epochs.epoch, member.epochs.host)
    stored = member.stored
    return DescribedMember(
        name, stored.instance or None, None, epoch, stored.client, host, stored.named_topics, stored.pattern or None,
        _assignment(call, member.shown), _assignment(call, member.due),
    )  # fmt: skip


def _assignment(call: Call[Request], units: Iterable[Unit]) -> Assignment:
    by_id = call.context.services.router.topics.by_id
    by_topic: dict[TopicId, dict[int, None]] = {}
    for topic, partition, _ in sorted(units):
        if topic in by_id:
            by_topic.setdefault(topic, {})[partition] = None
    return Assignment(
        tuple(
            [
                Assigned(call.context.uuid_of(by_id[topic].topic), by_id[topic].name, tuple(partitions))
                for topic, partitions in by_topic.items()
            ]
        )
    )


API = Api(69, "ConsumerGroupDescribe", (0, 1), 0, bodies(Request, 0), handle)
