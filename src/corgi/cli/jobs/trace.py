"""``corgi trace``: the events of messages, and the results that they produced."""

import sys
from datetime import datetime
from typing import Annotated, Any
lazy import json

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.messages.message_format import as_json
from corgi.cli.output import OutputOption, print_json
from corgi.cli.terminal import one_line, say
lazy from corgi.cli.messages.sub import start_of
lazy from corgi.client.arguments import as_datetime
lazy from corgi.client.trace.model import MessageTrace, TraceEvent

_NO_MESSAGE = (
    "no matching message; --since looks further back, and --include-timers finds delayed messages. "
    "A search misses messages that were deleted, such as finished jobs: trace those by a job's ID, "
    "or with --at and --include-deleted"
)
_NO_JOB = "unknown: the job's message or its topic was deleted, and its history cannot be found; see: corgi job status"
_NO_TIMER = "unknown: this timer is not pending, and no record of it is stored"


def trace(
    topic: str,
    /,
    *,
    key: str | None = None,
    header: str | None = None,
    at: str | None = None,
    timer: str | None = None,
    since: str = "1h",
    until: str | None = None,
    limit: int = 10,
    include_deleted: Annotated[bool, Parameter(negative=())] = False,
    include_timers: Annotated[bool, Parameter(negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Show what happened to messages.

    Examples:

    corgi trace orders --key table-4

    corgi trace orders --at 3@1042 -o json

    corgi trace "$JOB"

    corgi trace orders --header traceparent=4bf92f3577b34da6a3ce929d0e0e4736

    JSON has one line per message: {"message": as printed by `corgi sub -o json`,
    "events": [{"timestamp_ms", "kind", "group", "by", "attempt", "text",
    "again_ms", "node", "places": [{"topic", "partition", "offset"}]}],
    "history_start_ms", "stored", "timer"}

    Parameters
    ----------
    topic
        The topic of the messages, or the ID of a submitted job.
    key
        Only messages with this key.
    header
        NAME=TEXT: only messages whose header NAME contains TEXT.
    at
        One message, as PARTITION@OFFSET.
    timer
        One delayed message, by the ID of its timer.
    since
        The start of the search: a duration (10m, 2h, 3d), or a time with its zone
        (2026-01-31T12:00:00Z).
    until
        The end of the search, in the same form.
    limit
        How many of the newest messages to show.
    include_deleted
        With --at, show the trace even if the message is no longer stored.
    include_timers
        Also show pending and cancelled delayed messages.
    """
    place = None if at is None else _location(at)
    name, equals, text = ("" if header is None else header).partition("=")
    if header is not None and not (name and equals and text):
        raise CorgiError("invalid-argument", f"--header {header!r} is not NAME=TEXT")
    begin = _time(since, "--since")
    end = None if until is None else _time(until, "--until")

    async def work() -> list[MessageTrace]:
        async with connected(cluster) as mq:
            return await mq.trace(
                topic, at=place, key=key, header=(name, text) if name else None, timer=timer, since=begin, until=end,
                limit=limit, include_deleted=include_deleted, include_timers=include_timers,
            )  # fmt: skip

    found = run(work())
    for number, one in enumerate(found):
        if output == "json":
            print_json(_document(one))
        else:
            sys.stdout.write("\n" * bool(number) + _formatted(one))
    if not found:
        nothing = _NO_MESSAGE if timer is None else _NO_TIMER
        say(_NO_JOB if "~" in topic else nothing)
    return Exit.OK


def _time(text: str, option: str) -> datetime:
    found = start_of(text, option)
    if not isinstance(found, datetime):
        raise CorgiError("invalid-argument", f"{option} {text} is not a time", hint="use a duration, such as 10m or 2h")
    return found


def _location(at: str) -> tuple[int, int]:
    partition, _, offset = at.partition("@")
    if not (partition.isdecimal() and offset.isdecimal() and len(at) < 30):
        raise CorgiError("invalid-argument", f"--at {at!r} is not valid", hint="use PARTITION@OFFSET, as in 3@1042")
    return int(partition), int(offset)


def _document(one: MessageTrace) -> dict[str, Any]:
    return {
        "message": json.loads(as_json(one.message)),
        "events": [
            {
                **event_document(event),
                "node": event.node,
                "places": [
                    {"topic": place.topic, "partition": place.partition, "offset": place.offset}
                    for place in event.places
                ],
            }
            for event in one.events
        ],
        "history_start_ms": one.history_start_ms,
        "stored": one.stored,
        "timer": one.timer,
    }


def event_document(event: TraceEvent) -> dict[str, Any]:
    """Return the JSON fields of an event."""
    return {
        "timestamp_ms": event.timestamp, "kind": event.kind, "group": event.group, "by": event.by,
        "attempt": event.attempt, "text": event.text, "again_ms": event.again,
    }  # fmt: skip


def _formatted(one: MessageTrace) -> str:
    message = one.message
    parts = [f"timer {one.timer}" if one.timer else f"{message.topic} {message.partition}@{message.offset}"]
    if message.key is not None:
        parts.append(f"key {one_line(message.key.decode(errors='replace'))}")
    if one.stored:
        parts.append("no value" if message.value is None else f"{len(message.value)} B")
    else:
        parts.append("no longer stored")
    parent = message.header("traceparent")
    if parent is not None:
        parts.append(f"trace {one_line(parent.decode(errors='replace'))}")
    lines = ["  ".join(parts)]
    width = max(len(event.group) for event in one.events) if one.events else 0
    lines += [f"  {event_line(event, width)}" for event in one.events]
    return "\n".join(lines) + "\n"


def event_line(event: TraceEvent, width: int = 0) -> str:
    """Format an event as one line. ``width`` is that of the consumer group column."""
    time = as_datetime(event.timestamp).astimezone().strftime("%m-%d %H:%M:%S.%f")[:-3]
    return f"{time}  {one_line(event.kind):9}  {one_line(event.group):{width}}  {_details(event)}".rstrip()


def _details(event: TraceEvent) -> str:
    parts = []
    if event.attempt:
        parts.append(f"attempt {event.attempt}" + (f": {one_line(event.text)}" if event.text else ""))
    elif event.text:
        parts.append(one_line(event.text.removeprefix("unknown: ") if event.kind == "unknown" else event.text))
    if event.by:
        parts.append(f"by {one_line(event.by)}")
    if event.node:
        parts.append(f"through node {event.node}")
    if event.again:
        due = as_datetime(event.again).astimezone()
        parts.append(f"due {due:%Y-%m-%d %H:%M:%S}" if event.kind == "scheduled" else f"again at {due:%H:%M:%S}")
    if event.places:
        parts.append(("of " if event.kind == "made" else "→ ") + ", ".join(map(str, event.places)))
    return "  ".join(parts)
