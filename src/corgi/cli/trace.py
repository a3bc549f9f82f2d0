"""``corgi trace``: what became of messages, and what was made of them."""

from __future__ import annotations

import sys
from datetime import datetime
from typing import TYPE_CHECKING, Any

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.message_format import as_json
from corgi.cli.output import OutputOption, print_json
from corgi.cli.terminal import one_line, say

if TYPE_CHECKING:
    from corgi.client.trace.search import MessageTrace, TraceEvent


def trace(
    topic: str,
    /,
    *,
    key: str | None = None,
    header: str | None = None,
    at: str | None = None,
    since: str = "1h",
    until: str | None = None,
    most: int = 10,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Show what became of messages.

    Examples:

    corgi trace orders --key table-4

    corgi trace orders --at 3@1042 -o json

    corgi trace orders --header traceparent=4bf92f3577b34da6a3ce929d0e0e4736

    JSON, one line a message: {"message": as `corgi sub -o json` prints it,
    "events": [{"timestamp_ms", "kind", "group", "by", "attempt", "text",
    "again_ms", "node", "places": [{"topic", "partition", "offset"}]}]}; kinds
    are published, made, given, failed, done, dead and reopened

    Parameters
    ----------
    topic
        Where the messages lie.
    key
        Only messages with this key.
    header
        NAME=TEXT: only messages with this text in their header of that name.
    at
        One message: its partition and offset, as 3@1042.
    since
        How far to look back: 10m, 2h, 3d, or a time with its zone
        (2026-01-31T12:00:00Z).
    until
        Likewise, where to stop.
    most
        How many messages to show, the newest ones.
    """
    place = None if at is None else _place(at)
    name, equals, text = ("" if header is None else header).partition("=")
    if header is not None and not (name and equals and text):
        raise CorgiError("invalid-argument", f"--header {header!r} is not NAME=TEXT")
    begin = _time(since, "--since")
    end = None if until is None else _time(until, "--until")

    async def work() -> list[MessageTrace]:
        async with connected(cluster) as mq:
            return await mq.trace(
                topic, at=place, key=key, header=(name, text) if name else None, since=begin, until=end, most=most
            )

    found = run(work())
    for number, one in enumerate(found):
        if output == "json":
            print_json(_document(one))
        else:
            sys.stdout.write("\n" * bool(number) + _shown(one))
    if not found:
        say("no such message was published then; --since looks further back")
    return Exit.OK


def _time(text: str, option: str) -> datetime:
    from corgi.cli.sub import start_of

    found = start_of(text, option)
    if not isinstance(found, datetime):
        raise CorgiError("invalid-argument", f"{option} {text} is no time", hint="say since when: 10m, 2h")
    return found


def _place(at: str) -> tuple[int, int]:
    partition, _, offset = at.partition("@")
    if not (partition.isdecimal() and offset.isdecimal() and len(at) < 30):
        raise CorgiError("invalid-argument", f"--at {at!r} is no place", hint="name partition and offset, as in 3@1042")
    return int(partition), int(offset)


def _document(one: MessageTrace) -> dict[str, Any]:
    import json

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
    }


def event_document(event: TraceEvent) -> dict[str, Any]:
    """What JSON tells of it."""
    return {
        "timestamp_ms": event.timestamp, "kind": event.kind, "group": event.group, "by": event.by,
        "attempt": event.attempt, "text": event.text, "again_ms": event.again,
    }  # fmt: skip


def _shown(one: MessageTrace) -> str:
    message = one.message
    words = [f"{message.topic} {message.partition}@{message.offset}"]
    if message.key is not None:
        words.append(f"key {one_line(message.key.decode(errors='replace'))}")
    words.append("no value" if message.value is None else f"{len(message.value)} B")
    parent = message.header("traceparent")
    if parent is not None:
        words.append(f"trace {one_line(parent.decode(errors='replace'))}")
    lines = ["  ".join(words)]
    width = max(len(event.group) for event in one.events)
    lines += [f"  {event_line(event, width)}" for event in one.events]
    return "\n".join(lines) + "\n"


def event_line(event: TraceEvent, width: int = 0) -> str:
    """When what happened; ``width``: of the consumer group's name."""
    from corgi.client.arguments import as_datetime

    time = as_datetime(event.timestamp).astimezone().strftime("%m-%d %H:%M:%S.%f")[:-3]
    return f"{time}  {event.kind:9}  {one_line(event.group):{width}}  {_told(event)}".rstrip()


def _told(event: TraceEvent) -> str:
    from corgi.client.arguments import as_datetime

    words = []
    if event.attempt:
        words.append(f"attempt {event.attempt}" + (f": {one_line(event.text)}" if event.text else ""))
    elif event.text:
        words.append(one_line(event.text))
    if event.by:
        words.append(f"by {one_line(event.by)}")
    if event.node:
        words.append(f"through node {event.node}")
    if event.again:
        words.append("again at " + as_datetime(event.again).astimezone().strftime("%H:%M:%S"))
    if event.places:
        words.append(("of " if event.kind == "made" else "→ ") + ", ".join(map(str, event.places)))
    return "  ".join(words)
