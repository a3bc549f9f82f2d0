"""Filters for replies and pushes, which remove what the caller may not describe.

A filter returns the message to send. For a push it may return None, and then nothing is sent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from corgi.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.base.ids import META, SYSTEM_TOPIC_NAMES
from corgi.broker.users.check import Check
from corgi.wire import group_messages as g
from corgi.wire import messages as m
from corgi.wire import trace_messages as r
from corgi.wire import transaction_messages as t
from corgi.wire.schedule_messages import ListSchedulesReply

_NODES_CHANGED = SYSTEM_TOPIC_NAMES[META]
_OWN_EVENTS = frozenset({"made"})  # it belongs to the message, although it names the group whose handler published it


def _names(check: Check, names: Sequence[str]) -> tuple[str, ...]:
    return tuple(filter(check.sees_topic, names))


def _by_topic(check: Check, items: Sequence[Any]) -> tuple[Any, ...]:
    return tuple([item for item in items if check.sees(item.topic)])


def _metadata(check: Check, reply: m.MetadataReply) -> m.MetadataReply:
    return replace(reply, topics=tuple([info for info in reply.topics if check.sees_topic(info.name)]))


def _topics_changed(check: Check, push: m.TopicsChanged) -> m.TopicsChanged | None:
    names = tuple([name for name in push.names if name == _NODES_CHANGED or check.sees_topic(name)])
    return m.TopicsChanged(names) if names else None


def _groups(check: Check, reply: g.ListGroupsReply) -> g.ListGroupsReply:
    seen = [replace(one, topics=_names(check, one.topics)) for one in reply.groups if check.sees_group(one.name)]
    return replace(reply, groups=tuple(seen))


def _group(check: Check, reply: g.DescribeGroupReply) -> g.DescribeGroupReply:
    members = tuple([replace(one, topics=_names(check, one.topics)) for one in reply.members])
    cursors, settled = _by_topic(check, reply.cursors), _by_topic(check, reply.settled)
    return replace(reply, members=members, cursors=cursors, settled=settled)


def _sessions(check: Check, reply: g.SessionsReply) -> g.SessionsReply:
    seen = [one for one in _by_topic(check, reply.sessions) if not one.group or check.sees_group(one.group)]
    return replace(reply, sessions=tuple(seen))


def _transactions(check: Check, reply: t.ListTransactionsReply) -> t.ListTransactionsReply:
    seen = [
        replace(one, partitions=tuple([place for place in one.partitions if check.sees(place[0])]))
        for one in reply.transactions
        if check.generated(one.name) or check.caller.may(Operation.DESCRIBE, Kind.TRANSACTIONAL_ID, one.name)
    ]
    return replace(reply, transactions=tuple(seen))


def _schedules(check: Check, reply: ListSchedulesReply) -> ListSchedulesReply:
    """Of other users' schedules, show the owner only with Describe on the cluster, and the message only with Read."""
    lists_users, seen = check.caller.may(Operation.DESCRIBE, Kind.CLUSTER, CLUSTER_NAME), []
    for one in reply.schedules:
        own = one.owner is not None and one.owner.user == check.caller.principal.user
        shown = one if own or lists_users else replace(one, owner=None)
        readable = own or check.sees(one.topic, Operation.READ)
        seen.append(shown if readable else replace(shown, key=None, value=None, headers=(), truncated=False))
    return replace(reply, schedules=tuple(seen))


def _together(check: Check, reply: r.FindTogetherReply) -> r.FindTogetherReply:
    return replace(reply, places=tuple([place for place in reply.places if check.sees(place[0])]))


def _traces(check: Check, traces: Sequence[r.TraceInfo]) -> tuple[r.TraceInfo, ...]:
    def events(trace: r.TraceInfo) -> tuple[r.EventInfo, ...]:
        seen = []
        for event in trace.events:
            places = tuple([place for place in event.places if check.sees_topic(place[0])])
            if not event.group or check.sees_group(event.group):
                seen.append(replace(event, places=places))
            elif event.kind in _OWN_EVENTS:
                seen.append(replace(event, group="", by="", text="", places=places))
        return tuple(seen)

    return tuple([replace(trace, events=events(trace)) for trace in traces])


FILTERS: dict[type, Callable[[Check, Any], Any]] = {
    m.MetadataReply: _metadata,
    m.TopicsChanged: _topics_changed,
    g.CursorsReply: lambda check, reply: replace(reply, cursors=_by_topic(check, reply.cursors)),
    g.ListGroupsReply: _groups,
    g.DescribeGroupReply: _group,
    g.SessionsReply: _sessions,
    t.ListTransactionsReply: _transactions,
    ListSchedulesReply: _schedules,
    t.CheckBack: lambda check, push: push if check.sees(push.topic, Operation.WRITE) else None,
    r.FindTogetherReply: _together,
    r.FindMessagesReply: lambda check, reply: replace(reply, timers=_traces(check, reply.timers)),
    r.TraceMessagesReply: lambda check, reply: replace(reply, traces=_traces(check, reply.traces)),
}
