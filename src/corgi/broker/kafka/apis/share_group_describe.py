"""ShareGroupDescribe (77), version 1: the members of share groups and their assignments."""

from functools import partial

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.broker.consumers.share_groups import ShareMember
from corgi.broker.kafka.acls import NOT_ASKED
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.apis.consumer_group_describe import Assigned, Assignment, Request
from corgi.broker.kafka.codec import Body, Int16, Int32
from corgi.broker.kafka.errors import Code, share_group_code_of
from corgi.broker.kafka.results import results_of, too_many

ASSIGNOR = "all"  # every member has every partition of its topics


class Member(Body, frozen=True):
    member: str
    rack: str | None
    epoch: Int32
    client: str
    host: str
    topics: tuple[str, ...]
    assignment: Assignment


class Group(Body, frozen=True):
    error: Int16 = 0
    message: str | None = None
    group: str = ""
    state: str = ""
    epoch: Int32 = 0
    assignment_epoch: Int32 = 0
    assignor: str = ASSIGNOR
    members: tuple[Member, ...] = ()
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
    return Group(share_group_code_of(error.kind.number), None, name)


async def _describe(call: Call[Request], name: str) -> Group:
    refused = call.refusal(Operation.DESCRIBE, Kind.GROUP, name)
    if refused:
        return Group(refused, None, name)
    services = call.context.services
    operations = call.operations(Kind.GROUP, name) if call.request.operations else NOT_ASKED
    await services.terms.attend(name, call.session)
    group = services.share_groups.find(name)
    if group is not None:
        members = tuple([_member(call, member) for _, member in sorted(group.members.items())])
        return Group(0, None, name, "Stable", group.epoch, group.epoch, ASSIGNOR, members, operations)
    if services.share_groups.has_members(name):  # they have not rejoined this coordinator yet
        return Group(0, None, name, "Stable", operations=operations)
    if await services.share_offsets.exists(name):
        return Group(0, None, name, "Empty", operations=operations)
    return Group(Code.GROUP_ID_NOT_FOUND, f"there is no share group {name!r}", name, "Dead")


def _member(call: Call[Request], member: ShareMember) -> Member:
    by_id = call.context.services.router.topics.by_id
    assigned = tuple(
        [
            Assigned(call.context.uuid_of(topic), by_id[topic].name, tuple(range(partitions)))
            for topic, partitions in member.assignment
            if topic in by_id
        ]
    )
    return Member(
        member.name, None, member.epoch, member.client, member.host, member.topics, Assignment(assigned)
    )  # fmt: skip


API = Api(77, "ShareGroupDescribe", (1, 1), 0, bodies(Request, 0), handle)
