"""The last failure of listed jobs. It is read from their traces, so the nodes keep no error texts in memory."""

from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.client.core.routing import TopicRoute
from corgi.client.pages import Load
from corgi.client.trace.finder import ask_leader
from corgi.client.transport.shell import Shell
from corgi.wire.trace_bounds import TRACED_MAX
from corgi.wire.trace_messages import EventInfo, TraceMessages, TraceMessagesReply

Position = tuple[int, int]  # partition and offset


async def last_failures(
    shell: Shell, route: TopicRoute, group: str, positions: Sequence[Position], load: Load | None = None
) -> dict[Position, EventInfo]:
    """Return the last "failed" event of each job, if the history has one and can be read in time."""
    failures: dict[Position, EventInfo] = {}
    for partition, in_partition in groupby(sorted(positions), itemgetter(0)):
        offsets = [Offset(offset) for _, offset in in_partition]
        while offsets:
            request = TraceMessages(route.topic, partition, tuple(offsets[:TRACED_MAX]), traceback_of=group)
            try:
                reply = await ask_leader(shell, route, partition, request, TraceMessagesReply)
            except CorgiError as error:
                if not error.retryable and error.code != "record-lost":
                    raise
                return failures
            if not reply.traces:
                raise CorgiError("malformed-frame", "the node's reply has no traces")
            for trace in reply.traces:
                for event in trace.events:
                    if event.kind == "failed" and event.group == group:
                        failures[partition, trace.offset] = event
                if load is not None and (failure := failures.get((partition, trace.offset))):
                    load.add(len(failure.text) + len(failure.traceback), items=0)
            del offsets[: len(reply.traces)]
    return failures
