"""The permission to search, and the filters of the replies about traces."""

from __future__ import annotations

from msgspec.structs import replace

from corgi.auth.access import Operation
from corgi.broker.access.check import Check
from corgi.wire import trace_messages as r

_OWN_EVENTS = frozenset({"made"})  # it belongs to the message, although it names the group whose handler published it


def may_find(check: Check, request: r.FindMessages, _payload: memoryview) -> None:
    """Finished jobs also need Describe on their consumer group, without which their traces omit the endings."""
    check.topic_id(Operation.READ, request.topic)
    if request.finished_by:
        check.group(Operation.DESCRIBE, request.finished_by)


def visible_together(check: Check, reply: r.FindTogetherReply) -> r.FindTogetherReply:
    return replace(reply, places=tuple([place for place in reply.places if check.sees(place[0])]))


def visible_timers(check: Check, reply: r.FindMessagesReply) -> r.FindMessagesReply:
    return replace(reply, timers=tuple([_visible_events(check, trace) for trace in reply.timers]))


def visible_traces(check: Check, reply: r.TraceMessagesReply) -> r.TraceMessagesReply:
    return replace(reply, traces=tuple([_visible_events(check, trace) for trace in reply.traces]))


def _visible_events(check: Check, trace: r.TraceInfo) -> r.TraceInfo:
    events = []
    for event in trace.events:
        places = tuple([place for place in event.places if check.sees_topic(place[0])])
        if not event.group or check.sees_group(event.group):
            events.append(replace(event, places=places))
        elif event.kind in _OWN_EVENTS:
            events.append(replace(event, group="", by="", text="", places=places))
    return replace(trace, events=tuple(events))
