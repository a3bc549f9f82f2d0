"""The permissions, filters and audit entries of the requests about consumer groups."""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from corgi.base.auth.access import Kind, Operation
from corgi.broker.access.appends import may_append_all
from corgi.broker.access.check import Check, Narrowed
from corgi.broker.access.entries import Entry, NameOf, positions
from corgi.wire import group_messages as g
from corgi.wire.page_messages import ReadCursorPage, StoreCursorPage


def may_join(check: Check, message: g.GroupHeartbeat, _: memoryview) -> None:
    check.group(Operation.READ, message.group)
    for name in message.topics:
        check.authority.letters.learn(name, message.group)  # its retry topic may not exist yet
        check.topic(Operation.READ, name)


def may_commit(check: Check, message: g.Commit, payload: memoryview) -> Narrowed | None:
    check.group(Operation.READ, message.group)
    for entry in message.entries:
        check.topic_id(Operation.READ, entry.topic)
    return may_append_all(check, message, "results", payload)


def may_read_cursors(check: Check, message: g.Cursors, _: memoryview) -> None:
    check.group(Operation.DESCRIBE, message.group)
    check.topic_ids(Operation.DESCRIBE, message.units or ())


def may_store_page(check: Check, message: StoreCursorPage, _: memoryview) -> None:
    check.group(Operation.READ, message.group)
    if message.is_copy:
        check.mirrors(message.topic)
    else:
        check.topic_id(Operation.READ, message.topic)


def may_read_page(check: Check, message: ReadCursorPage, _: memoryview) -> None:
    """A page continues the cursor's metadata, so it needs the same permissions."""
    check.group(Operation.DESCRIBE, message.group)
    check.topic_id(Operation.DESCRIBE, message.topic)


def may_reset(check: Check, message: g.ResetGroup, _: memoryview) -> None:
    check.group(Operation.READ, message.group)
    check.topic_ids(Operation.READ, message.offsets)


def readable_retry_topics(check: Check, reply: g.GroupHeartbeatReply) -> g.GroupHeartbeatReply:
    """Leave out the retry topics for which the member's next heartbeat would be denied."""
    names = [name for name in reply.retry_topics if check.caller.may(Operation.READ, Kind.TOPIC, name)]
    return replace(reply, retry_topics=tuple(names)) if reply.retry_topics else reply


def visible_cursors(check: Check, reply: g.CursorsReply) -> g.CursorsReply:
    return replace(reply, cursors=_of_visible_topics(check, reply.cursors))


def visible_groups(check: Check, reply: g.ListGroupsReply) -> g.ListGroupsReply:
    groups = [
        replace(group, topics=_visible_names(check, group.topics))
        for group in reply.groups
        if check.sees_group(group.name)
    ]
    return replace(reply, groups=tuple(groups), resetting=tuple(filter(check.sees_group, reply.resetting)))


def visible_idle_groups(check: Check, reply: g.ListIdleGroupsReply) -> g.ListIdleGroupsReply:
    return replace(reply, groups=tuple([group for group in reply.groups if check.sees_group(group.name)]))


def visible_description(check: Check, reply: g.DescribeGroupReply) -> g.DescribeGroupReply:
    members = tuple([replace(member, topics=_visible_names(check, member.topics)) for member in reply.members])
    cursors = _of_visible_topics(check, reply.cursors)
    settled = _of_visible_topics(check, reply.settled)
    return replace(reply, members=members, cursors=cursors, settled=settled)


def visible_sessions(check: Check, reply: g.SessionsReply) -> g.SessionsReply:
    sessions = [
        session
        for session in _of_visible_topics(check, reply.sessions)
        if not session.group or check.sees_group(session.group)
    ]
    return replace(reply, sessions=tuple(sessions))


def audit_delete(request: g.DeleteGroup | g.DeleteIdleGroup, _: NameOf) -> Entry:
    return "delete-group", request.group, ""


def audit_reset(request: g.ResetGroup, name_of: NameOf) -> Entry:
    return "reset-group", request.group, positions(request.offsets, name_of)


def _visible_names(check: Check, names: Sequence[str]) -> tuple[str, ...]:
    return tuple(filter(check.sees_topic, names))


def _of_visible_topics(check: Check, items: Sequence[Any]) -> tuple[Any, ...]:
    return tuple([item for item in items if check.sees(item.topic)])
