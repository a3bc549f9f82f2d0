"""``corgi dlq``: list, replay, retry and drop a consumer group's dead letters."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, cast

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.message_format import as_json
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import plural, say

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from corgi import DeadLetter, DeadLetters, Resolution

app = App(
    name="dlq",
    help="List, replay, retry and drop the dead letters of a consumer group.",
    help_epilogue="""Examples:

corgi dlq list orders billing

corgi dlq replay orders billing

corgi dlq retry inbox push""",
    help_format="plaintext",
)


@app.command(name="list", alias="ls", help_epilogue="")
def list_(topic: str, group: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """List the dead letters that have not been replayed, retried or dropped.

    Example: corgi dlq list orders billing -o json

    JSON: [{"partition", "offset", "attempts", "error", "from_topic",
    "from_partition", "from_offset", "message"}], where "message" has the format
    of corgi sub -o json.

    Parameters
    ----------
    topic
        The topic that was consumed.
    group
        The consumer group that failed to handle the messages.
    """
    import json

    async def work() -> list[dict[str, Any]]:
        async with connected(cluster) as mq:
            letters = mq.dead_letters(topic, group=group).unresolved()
            if output == "json":
                return [{**_summary(letter), "message": json.loads(as_json(letter))} async for letter in letters]
            return [_summary(letter) async for letter in letters]

    rows = run(work())
    if output == "json":
        print_json(rows)
    elif not rows:
        say(f"consumer group {group} has no unresolved dead letters of {topic}")
    else:
        headings = [name.upper().replace("_", " ") for name in rows[0]]
        print_table(headings, [[str(value) for value in row.values()] for row in rows])
    return Exit.OK


@app.command(help_epilogue="")
def replay(
    topic: str,
    group: str,
    /,
    *,
    unverified: Annotated[bool, Parameter(negative=())] = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Publish the dead letters to their original topic again.

    Every consumer group of the topic receives them. The command can be
    interrupted and repeated without publishing a message twice, because it
    records its progress in the same transaction.

    Example: corgi dlq replay orders billing

    JSON: {"replayed"}

    Parameters
    ----------
    topic
        The topic that was consumed.
    group
        The consumer group that failed to handle the messages.
    unverified
        Also publish the letters of consumers that may not publish to the topic,
        when no stored original confirms their content.
    """
    replayed, remaining = _resolve(cluster, topic, group, lambda letters: letters.replay(unverified=unverified))
    if remaining:
        raise CorgiError(
            "invalid-record",
            f"{plural(replayed, 'message')} replayed, and {remaining} could not be published to {topic}: "
            "they exceed its max_batch_bytes, lack a key that it requires, have no stored value, or are unverified",
            hint=f"inspect them with: corgi dlq list {topic} {group}; to trust unverified ones, add --unverified",
        )
    return _report(output, "replayed", replayed, "replayed")


@app.command(help_epilogue="")
def retry(topic: str, group: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Redeliver the original messages to this consumer group only.

    This works only on topics with queues, and only while the topic still stores
    the original messages. Otherwise, use corgi dlq replay.

    Example: corgi dlq retry inbox push

    JSON: {"retried"}

    Parameters
    ----------
    topic
        The topic that was consumed.
    group
        The consumer group that failed to handle the messages.
    """
    retried, remaining = _resolve(cluster, topic, group, lambda letters: letters.retry())
    if remaining:
        raise CorgiError(
            "offset-out-of-range",
            f"{plural(retried, 'message')} will be redelivered, but {topic} no longer stores {remaining} more",
            hint=f"publish them again, to all consumer groups, with: corgi dlq replay {topic} {group}",
        )
    return _report(output, "retried", retried, "will be redelivered")


@app.command(help_epilogue="")
def drop(topic: str, group: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Mark the dead letters as resolved without handling them.

    corgi dlq list no longer shows them. They remain readable in the topic
    TOPIC.dead.GROUP until its retention deletes them.

    Example: corgi dlq drop orders billing

    JSON: {"dropped"}

    Parameters
    ----------
    topic
        The topic that was consumed.
    group
        The consumer group that failed to handle the messages.
    """
    dropped, _ = _resolve(cluster, topic, group, lambda letters: letters.drop())
    return _report(output, "dropped", dropped, "dropped")


def _resolve(
    cluster: str | None, topic: str, group: str, operation: Callable[[DeadLetters], Awaitable[Resolution]]
) -> tuple[int, int]:
    async def work() -> Resolution:
        async with connected(cluster) as mq:
            return await operation(mq.dead_letters(topic, group=group))

    return cast("Resolution | None", run(work(), until_terminated=True)) or (0, 0)  # None after SIGTERM


def _report(output: str, field: str, count: int, text: str) -> int:
    if output == "json":
        print_json({field: count})
    else:
        say(f"{plural(count, 'message')} {text}")
    return Exit.OK


def _summary(letter: DeadLetter) -> dict[str, Any]:
    origin = letter.origin
    return {
        "partition": letter.partition,
        "offset": letter.offset,
        "attempts": letter.attempts,
        "error": letter.error,
        "from_topic": origin.topic if origin else "",
        "from_partition": origin.partition if origin else -1,
        "from_offset": origin.offset if origin else -1,
    }
