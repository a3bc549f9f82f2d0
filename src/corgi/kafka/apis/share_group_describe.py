"""ShareGroupDescribe (77), version 1: the members of share groups and their assignments."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from corgi.auth.access import Kind, Operation
from corgi.broker.consumers.share_groups import ShareMember
from corgi.broker.consumers.terms import Term
from corgi.kafka.acls import NOT_ASKED
from corgi.kafka.api import Api, Call, bodies
from corgi.kafka.codec import Body, Int16, Int32, Uuid
from corgi.kafka.errors import Code, share_group_code_of
from corgi.kafka.results import with_each

ASSIGNOR = "all"  # every member has every partition of its topics


class Request(Body, frozen=True):
    groups: tuple[str, ...]
    operations: bool


class Assigned(Body, frozen=True):
    topic_id: Uuid
    topic: str
    partitions: tuple[Int32, ...]


class Assignment(Body, frozen=True):
    topics: tuple[Assigned, ...] = ()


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


def handle(call: Call[Request]) -> None:
    """Respond once all groups are described. Clients send this to each group's coordinator."""
    with_each(
        call.request.groups,
        partial(_describe, call),
        lambda name, why: Group(Code.POLICY_VIOLATION, why, name),
        lambda groups: call.answer(Response(0, groups)),
    )


def _describe(call: Call[Request], name: str, done: Callable[[Group], None]) -> None:
    services = call.context.services
    refused = call.refusal(Operation.DESCRIBE, Kind.GROUP, name)
    if refused:
        done(Group(refused, None, name))
        return
    operations = call.operations(Kind.GROUP, name) if call.request.operations else NOT_ASKED

    def go(_: Term) -> None:
        group = services.share_groups.find(name)
        if group is not None:
            members = tuple([_member(call, one) for _, one in sorted(group.members.items())])
            done(Group(0, None, name, "Stable", group.epoch, group.epoch, ASSIGNOR, members, operations))
        else:
            services.share_offsets.query_exists(name, without_members)

    def without_members(known: bool) -> None:
        if known:
            done(Group(0, None, name, "Empty", operations=operations))
        else:
            done(Group(Code.GROUP_ID_NOT_FOUND, f"there is no share group {name!r}", name, "Dead"))

    services.classic.at(call.session, name, go, lambda error: done(Group(share_group_code_of(error), None, name)))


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
