"""``corgi queue``: listing, watching, inspecting and purging the queues of a topic."""

import sys
from contextlib import nullcontext
from typing import Annotated, Any
lazy import asyncio
lazy import json
lazy from collections.abc import Iterable, Sequence

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.consumers.group_names import connected_for_group
from corgi.cli.exit_codes import Exit
from corgi.cli.jobs import queue_controls
from corgi.cli.jobs.queue_controls import GroupOption, QueueTopicArgument, TopicArgument, call_with_pauses
from corgi.cli.messages.message_format import as_json
from corgi.cli.output import OutputOption, print_json, print_table, report_done, table_in_place
from corgi.cli.terminal import plural, printable, say
lazy from corgi.client.admin.queues import QueueDescription, QueueRates
lazy from corgi.client.arguments import seconds
lazy from corgi.client.messages import Message

app = App(
    name="queue",
    help="Inspect, purge, pause and limit the queues of a topic.",
    help_epilogue="""Examples:

corgi topic create inbox --kind inboxes --partitions 8

corgi queue list inbox --group app

corgi queue peek inbox user-17 --group app""",
    help_format="plaintext",
)
NAME_CHARACTERS = 60
COLUMNS = ("queue", ">partition", ">length", "state")
BacklogGroupOption = Annotated[GroupOption, Parameter(help="The consumer group whose backlog is shown.")]

for _command in (queue_controls.stats, queue_controls.pause, queue_controls.resume, queue_controls.configure):
    app.command(_command, help_epilogue="")


@app.command(name="list", help_epilogue="")
def list_(
    topic: QueueTopicArgument,
    /,
    *,
    group: BacklogGroupOption,
    limit: int = 20,
    exact: Annotated[bool, Parameter(negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """List the queues with the most unsettled messages.

    Example: corgi queue list inbox --group app --limit 5

    JSON: {"total", "exact", "queues": [{"key", "partition", "length",
    "oldest_ms", "attempts", "not_before_ms", "worker", "paused"}]}

    Parameters
    ----------
    limit
        How many to show, 1,000 at most.
    exact
        Count every message. By default, the total of a very large backlog is estimated.
    """
    found, is_paused = call_with_pauses(
        cluster, topic, group, lambda mq: mq.queues.list(topic, group=group, limit=limit, exact=exact)
    )
    if output == "json":
        queues = [_document(one, paused=is_paused(one.key)) for one in found.longest]
        print_json({"total": found.total, "exact": found.exact, "queues": queues})
    elif found.longest:
        print_table(COLUMNS, [_row(one, paused=is_paused(one.key)) for one in found.longest])
        if found.total > len(found.longest):
            say(f"{'' if found.exact else 'about '}{found.total} queues have unsettled messages; --limit shows more")
    else:
        say(f"consumer group {group} has settled all messages of {topic}")
    return Exit.OK


@app.command(help_epilogue="")
def top(
    topic: QueueTopicArgument,
    /,
    *,
    limit: int = 20,
    every: str = "2s",
    once: Annotated[bool, Parameter(negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Show the queues that receive the most messages, until interrupted.

    Examples:

    corgi queue top inbox

    corgi queue top inbox --once -o json

    JSON, one line per refresh: {"total", "queues": [{"key", "partition", "rate",
    "tier"}]}. Rates are messages per second over the last five to ten seconds.
    The tier is where readers get the queue's messages: log, memory or file.

    Parameters
    ----------
    limit
        How many to show, 100 at most.
    every
        The refresh interval: 500ms, 2s, 1m.
    once
        Print once and exit. This is the default for a table that is not written to a terminal.
    """
    pause_s = seconds(every, "--every")
    live = output == "table" and sys.stdout.isatty() and not once

    async def work() -> None:
        async with connected(cluster) as mq:
            with table_in_place() if live else nullcontext(print_rates) as show:
                while True:
                    found = await mq.queues.top(topic, limit=limit)
                    if output == "json":
                        print_json(_rates(found))
                    else:
                        rows = [(_name(one.key), one.partition, f"{one.rate:.1f}", one.tier) for one in found.highest]
                        title = f"{topic}: {found.total:.1f} messages/s"
                        show(("queue", ">partition", ">per second", "read from"), rows, title)
                    if once or (output == "table" and not live):
                        return
                    await asyncio.sleep(pause_s)

    def print_rates(columns: Sequence[str], rows: Iterable[Sequence[object]], title: str) -> None:
        print_table(columns, rows, title=title)

    try:
        run(work())
    except KeyboardInterrupt:
        if not live:
            raise
    return Exit.OK


@app.command(help_epilogue="")
def show(
    topic: TopicArgument,
    key: str,
    /,
    *,
    group: BacklogGroupOption,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Show one queue: its length, its oldest message, and its worker.

    Example: corgi queue show inbox user-17 --group app

    JSON: one queue, as corgi queue list shows it.

    Parameters
    ----------
    key
        The key of the queue's messages.
    """
    found, is_paused = call_with_pauses(cluster, topic, group, lambda mq: mq.queues.describe(topic, key, group=group))
    if output == "json":
        print_json(_document(found, paused=is_paused(found.key)))
    else:
        print_table(COLUMNS, [_row(found, paused=is_paused(found.key))])
    return Exit.OK


@app.command(help_epilogue="")
def peek(
    topic: TopicArgument,
    key: str,
    /,
    *,
    group: BacklogGroupOption,
    limit: int = 10,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Show the next messages of a queue without consuming them.

    Example: corgi queue peek inbox user-17 --group app -o json

    JSON: a list of messages, as corgi sub -o json shows them.

    Parameters
    ----------
    key
        The key of the queue's messages.
    limit
        How many to show, 1,000 at most.
    """

    async def work() -> Sequence[Message[bytes]]:
        async with connected_for_group(cluster, group) as mq:
            return await mq.queues.peek(topic, key, group=group, limit=limit)

    messages = run(work())
    if output == "json":
        print_json([json.loads(as_json(message)) for message in messages])
    elif not messages:
        say(f"consumer group {group} has settled all messages of {key}")
    else:
        rows = [(one.offset, printable((one.value or b"").decode(errors="replace"))) for one in messages]
        print_table((">offset", "value"), rows)
    return Exit.OK


@app.command(help_epilogue="")
def purge(
    topic: TopicArgument,
    key: str | None = None,
    /,
    *,
    group: GroupOption,
    all_: Annotated[bool, Parameter(name="--all", negative=())] = False,
    keep_delayed: Annotated[bool, Parameter(negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Settle the messages of one queue, or of all queues, for one consumer group.

    Example: corgi queue purge inbox user-17 --group app

    JSON: {"purged"}

    Parameters
    ----------
    key
        The key of the queue's messages.
    group
        The consumer group that will not receive them.
    all_
        Instead of a key: purge every message that is not in flight, and cancel the topic's delayed messages.
    keep_delayed
        With --all, keep the delayed messages, which other consumer groups would lose too.
    """
    if all_ == (key is not None):
        raise CorgiError("invalid-argument", "give either the key of a queue or --all")

    async def work() -> int:
        async with connected_for_group(cluster, group) as mq:
            if key is None:
                return await mq.queues.purge_all(topic, group=group, delayed=not keep_delayed)
            return await mq.queues.purge(topic, key, group=group)

    count = run(work())
    text = f"purged {plural(count, 'message')} of {topic if key is None else key} for consumer group {group}"
    report_done(output, {"purged": count}, text)
    return Exit.OK


def _name(key: bytes | None) -> str:
    """Format a key for one table cell."""
    if key is None:
        return "(no key)"
    text = printable(key.decode(errors="replace")).replace("\n", "\\x0a")
    return text if len(text) <= NAME_CHARACTERS else text[: NAME_CHARACTERS - 1] + "…"


def _rates(found: QueueRates) -> dict[str, Any]:
    queues = [
        {"key": one.key.decode(errors="replace"), "partition": one.partition, "rate": one.rate, "tier": one.tier}
        for one in found.highest
    ]
    return {"total": found.total, "queues": queues}


def _row(one: QueueDescription, *, paused: bool) -> tuple[object, ...]:
    state = _state(one)
    if paused:
        state = "paused" if state == "ready" else f"paused, {state}"
    return _name(one.key), one.partition, one.length, state


def _state(one: QueueDescription) -> str:
    if one.worker:
        return f"in flight at {one.worker}"
    if one.not_before_ms:
        return f"waiting for a retry after {plural(one.attempts, 'attempt')}"
    return "ready" if one.length else "empty"


def _document(one: QueueDescription, *, paused: bool) -> dict[str, Any]:
    return {
        "key": None if one.key is None else one.key.decode(errors="replace"),
        "partition": one.partition,
        "length": one.length,
        "oldest_ms": one.oldest_ms,
        "attempts": one.attempts,
        "not_before_ms": one.not_before_ms,
        "worker": one.worker,
        "paused": paused,
    }
