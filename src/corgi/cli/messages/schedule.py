"""``corgi schedule``: create, list, fire and delete recurring messages."""

from datetime import datetime
from typing import Annotated, Literal

from cyclopts import App, Parameter

from corgi.cli.connection import ClusterOption, call, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.terminal import say
lazy from corgi.cli.messages.pub import parse_header
lazy from corgi.client.admin.schedules import Schedule

app = App(
    name="schedule",
    help="Create, list, fire and delete recurring messages.",
    help_epilogue="""Examples:

corgi schedule put nightly reports '{"kind": "sales"}' --cron '0 3 * * *' --zone Europe/Oslo

corgi schedule list""",
    help_format="plaintext",
)


@app.command(help_epilogue="")
def put(
    name: str,
    topic: str,
    value: str = "",
    /,
    *,
    cron: str,
    zone: str = "UTC",
    missed: Literal["once", "all", "skip"] = "once",
    key: str | None = None,
    header: Annotated[list[str] | None, Parameter(negative=())] = None,
    priority: int | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Create or replace a schedule.

    Example: corgi schedule put cleanup jobs '{"task": "cleanup"}' --cron '*/15 * * * *'

    JSON: {"name", "topic", "partition", "cron", "zone", "missed", "next_ms", "last_ms",
    "owner", "suspended"}

    Parameters
    ----------
    name
        The schedule's name, unique within the topic.
    topic
        The topic to publish to.
    value
        The message's value.
    cron
        Five fields (minute hour day month weekday), six with seconds first, or an alias such as @daily.
    zone
        The IANA time zone of the expression.
    missed
        After an outage, publish the latest missed time once, all missed times, or none that is over a minute late.
    key
        The message's key.
    header
        A header as NAME=VALUE. May be repeated.
    priority
        The message's priority, in a topic that has priorities.
    """
    headers = [parse_header(one) for one in header or ()]

    async def work() -> Schedule:
        async with connected(cluster) as mq:
            return await mq.schedules.put(
                name, topic, value, cron=cron, zone=zone, missed=missed, key=key, headers=headers, priority=priority
            )

    schedule = run(work())
    report_done(output, _document(schedule), f"schedule {name} publishes to {topic}, next at {_local(schedule.next)}")
    return Exit.OK


@app.command(name="list", help_epilogue="")
def list_(
    topic: str | None = None,
    /,
    *,
    limit: int = 1000,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """List schedules in the order in which they fire.

    Example: corgi schedule list reports

    JSON: {"schedules": [{"name", "topic", "partition", "cron", "zone", "missed", "next_ms", "last_ms",
    "owner", "suspended"}]}

    Parameters
    ----------
    topic
        List only this topic's schedules.
    limit
        Maximum number of schedules to show, up to 10,000.
    """
    found = call(cluster, lambda mq: mq.schedules.list(topic, limit=limit))
    if output == "json":
        print_json({"schedules": [_document(one) for one in found]})
    elif found:
        rows = [
            (one.name, one.topic, one.cron, one.zone, _local(one.next), _local(one.last), one.owner or "-")
            for one in found
        ]
        print_table(("name", "topic", "cron", "zone", "next", "last", "owner"), rows)
        for one in found:
            if one.suspended:
                say(f"schedule {one.name} is suspended, because {one.suspended}; to take it over, put it again")
    else:
        say("there are no schedules; create one with: corgi schedule put NAME TOPIC VALUE --cron '0 3 * * *'")
    return Exit.OK


@app.command(help_epilogue="")
def fire(
    name: str, topic: str | None = None, /, *, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Publish a schedule's message once, now. Its times do not change.

    Example: corgi schedule fire nightly

    JSON: {"fired", "topic", "partition", "offset"}

    Parameters
    ----------
    name
        The schedule's name.
    topic
        Its topic, if several topics have a schedule of this name.
    """
    receipt = call(cluster, lambda mq: mq.schedules.fire(name, topic))
    text = f"schedule {name} published to {receipt.topic}/{receipt.partition} at offset {receipt.offset}"
    fired = {"fired": name, "topic": receipt.topic, "partition": receipt.partition, "offset": receipt.offset}
    report_done(output, fired, text)
    return Exit.OK


@app.command(help_epilogue="")
def delete(
    name: str, topic: str | None = None, /, *, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Delete a schedule.

    Example: corgi schedule delete nightly

    JSON: {"deleted"}

    Parameters
    ----------
    name
        The schedule's name.
    topic
        Its topic, if several topics have a schedule of this name.
    """
    call(cluster, lambda mq: mq.schedules.delete(name, topic))
    report_done(output, {"deleted": name}, f"deleted schedule {name}")
    return Exit.OK


def _document(schedule: Schedule) -> dict[str, object]:
    names = ("name", "topic", "partition", "cron", "zone", "missed", "owner", "suspended")
    times = {"next_ms": schedule.next, "last_ms": schedule.last}
    return {name: getattr(schedule, name) for name in names} | {
        name: time and int(time.timestamp() * 1000) for name, time in times.items()
    }


def _local(time: datetime | None) -> str:
    return "never" if time is None else time.astimezone().isoformat(" ", "seconds")
