"""The permission to search, and the filters of the replies about traces."""

from msgspec.structs import replace

from corgi.base.auth.access import Operation
from corgi.base.jobs.origin_headers import SEND_ID, SEND_ID_CHARACTERS
from corgi.broker.access.check import Check
from corgi.wire import trace_messages as r

_OWN_EVENTS = frozenset({"made"})  # it belongs to the message, although it names the group whose handler published it


def may_find(check: Check, request: r.FindMessages, _payload: memoryview) -> None:
    """Finished jobs also need Describe on their consumer group, without which their traces omit the endings.

    A publisher may search for a whole send ID. It learns only where a message is whose random ID it already knows.
    """
    name, value = request.header or ("", b"")
    is_plain = request.key is None and request.timer is None and not (request.timers or request.finished_by)
    is_own_send = is_plain and request.sent and name == SEND_ID and len(value) == SEND_ID_CHARACTERS
    check.topic_id(Operation.WRITE if is_own_send else Operation.READ, request.topic)
    if request.finished_by:
        check.group(Operation.DESCRIBE, request.finished_by)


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
