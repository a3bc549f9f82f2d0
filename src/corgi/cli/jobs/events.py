"""``corgi events``: a live stream of failures, dead letters and other consumer group events."""

import sys
from typing import Annotated, Any, cast

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.jobs.trace import event_document, event_line
from corgi.cli.messages.sub import start_of
from corgi.cli.output import OutputOption, print_json
from corgi.cli.terminal import say
lazy from corgi.base.topics.topic_settings import ParsedSettings
lazy from corgi.client.trace.model import TraceEvent, TracePlace


def events(
    topic: str | None = None,
    /,
    *,
    kind: Annotated[tuple[str, ...], Parameter(negative=())] = ("failed", "dead"),
    group: str | None = None,
    start: str = "latest",
    until_end: Annotated[bool, Parameter(negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Print failures, dead letters and other message events live.

    Stop it with Ctrl-C or SIGTERM.

    Examples:

    corgi events                                       (failures and dead letters
    of all topics)

    corgi events orders --group billing --kind dead -o json

    corgi events --start 2h --until-end                (of the last two hours)

    JSON has one line per event: {"topic", "partition", "offset", "timestamp_ms",
    "kind", "group", "by", "attempt", "text", "again_ms"}

    Parameters
    ----------
    topic
        Only events of this topic.
    kind
        given, failed, done, dead, reopened, purged, cancelled, postponed or expedited. May be repeated.
    group
        Only events of this consumer group.
    start
        latest, earliest, a time with its zone, or how long ago (30s, 10m, 2h).
    until_end
        Stop after the last event that existed at the start.
    """
    begin = start_of(start)
    if isinstance(begin, int):
        raise CorgiError("invalid-argument", f"--start {start}: events have no offsets", hint="use a duration: 10m, 2h")

    shown = 0

    async def work() -> None:
        nonlocal shown
        async with connected(cluster) as mq:
            if topic is not None and not ParsedSettings.of((await mq.topics.describe(topic)).config).queues:
                say(f"{topic} has no queues: except in share groups, its only events are failed and dead")
            found = mq.events(topic, kinds=cast("Any", kind), start=cast("Any", begin), follow=not until_end)
            async for place, event in found:
                if group in (None, event.group):
                    shown += 1
                    _show(place, event, output)

    run(work(), until_terminated=not until_end)
    if until_end and not shown:
        say("no matching events; --start looks further back")
    return Exit.OK


def _show(place: TracePlace, event: TraceEvent, output: str) -> None:
    if output == "json":
        where = {"topic": place.topic, "partition": place.partition, "offset": place.offset}
        print_json({**where, **event_document(event)})
        return
    sys.stdout.write(f"{event_line(event)}  {place}\n")
    sys.stdout.flush()
