"""``corgi timer``: list and cancel delayed messages."""

from cyclopts import App

from corgi.cli.connection import ClusterOption, call
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.terminal import say

app = App(
    name="timer",
    help="List and cancel delayed messages.",
    help_epilogue="""Examples:

echo "How was your trip?" | corgi pub inbox --key user-17 --delay 2h

corgi timer list inbox""",
    help_format="plaintext",
)


@app.command(name="list", help_epilogue="")
def list_(
    topic: str | None = None,
    /,
    *,
    limit: int = 20,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """List the delayed messages that are due first.

    Example: corgi timer list inbox --limit 5

    JSON: {"total", "timers": [{"id", "topic", "partition", "due_ms"}]}

    Parameters
    ----------
    topic
        List only this topic's messages.
    limit
        Maximum number of messages to show, up to 10,000.
    """
    found = call(cluster, lambda mq: mq.timers.list(topic, limit=limit))
    if output == "json":
        timers = [
            {"id": one.id, "topic": one.topic, "partition": one.partition, "due_ms": one.due} for one in found.next
        ]
        print_json({"total": found.total, "timers": timers})
    elif found.next:
        print_table(("due", "timer"), [(one.time.astimezone().isoformat(" ", "seconds"), one.id) for one in found.next])
        if found.total > len(found.next):
            say(f"{found.total} messages are pending; use --limit to show more")
    else:
        say("there are no delayed messages")
    return Exit.OK


@app.command(help_epilogue="")
def cancel(
    timer: str, /, *, topic: str | None = None, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Cancel a delayed message.

    Example: corgi timer cancel inbox/3/1c9f30ab62d84e75a0b1c2d3

    JSON: {"cancelled"}

    Parameters
    ----------
    timer
        The timer's id, as shown by corgi timer list, or the ID of a submitted job.
        With --topic, the timer ID that it was published with.
    topic
        The topic of a message that was published with a timer ID.
    """
    call(cluster, lambda mq: mq.timers.cancel(timer, topic=topic))
    report_done(output, {"cancelled": timer}, f"cancelled {timer}")
    return Exit.OK
