"""``corgi timer``: messages that are published later: which are to come, and cancelling one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cyclopts import App

from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import say

if TYPE_CHECKING:
    from corgi.client.timers import TimerList

app = App(
    name="timer",
    help="List and cancel messages that are published later.",
    help_epilogue="""Examples:

echo "How was your trip?" | corgi pub inbox --key user-17 --delay 2h

corgi timer ls inbox""",
    help_format="plaintext",
)


@app.command(help_epilogue="")
def ls(
    topic: str | None = None, /, *, most: int = 20, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """List the messages that are to be published next.

    Example: corgi timer ls inbox --most 5

    JSON: {"total", "timers": [{"id", "topic", "partition", "due_ms"}]}

    Parameters
    ----------
    topic
        Only those that go there.
    most
        How many to show, 10,000 at most.
    """

    async def work() -> TimerList:
        async with connected(cluster) as mq:
            return await mq.timers.list(topic, most=most)

    found = run(work())
    if output == "json":
        timers = [
            {"id": one.id, "topic": one.topic, "partition": one.partition, "due_ms": one.due} for one in found.next
        ]
        print_json({"total": found.total, "timers": timers})
    elif found.next:
        print_table(("due", "timer"), [(one.time.astimezone().isoformat(" ", "seconds"), one.id) for one in found.next])
        if found.total > len(found.next):
            say(f"{found.total} messages are to come; --most shows more")
    else:
        say("no message is to be published later")
    return Exit.OK


@app.command(help_epilogue="")
def cancel(timer: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Do not publish a message.

    Example: corgi timer cancel inbox/3/1c9f30ab62d84e75a0b1c2d3

    JSON: {"cancelled"}

    Parameters
    ----------
    timer
        As corgi timer ls shows it.
    """

    async def work() -> None:
        async with connected(cluster) as mq:
            await mq.timers.cancel(timer)

    run(work())
    if output == "json":
        print_json({"cancelled": timer})
    else:
        say(f"the message of {timer} will not be published")
    return Exit.OK
