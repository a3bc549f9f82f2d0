"""``corgi dlq``: messages that a consumer group could not handle; see why, and put them back."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from cyclopts import App

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.message_format import as_json
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import plural, say

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from corgi.client.corgi import Corgi
    from corgi.client.messages import Message

app = App(
    name="dlq",
    help="See, replay, retry and drop the messages that a consumer group gave up.",
    help_epilogue="""Examples:

corgi dlq list orders billing

corgi dlq replay orders billing

corgi dlq retry inbox push""",
    help_format="plaintext",
)
REPLAY = "replay"  # the consumer group that remembers what was put back


@app.command(name="list", alias="ls", help_epilogue="")
def list_(topic: str, group: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """List the dead messages of a topic that were not put back yet.

    Example: corgi dlq list orders billing -o json

    JSON: [{"partition", "offset", "attempts", "error", "from_topic",
    "from_partition", "from_offset", "message"}]; "message" is as corgi sub -o
    json shows it.

    Parameters
    ----------
    topic
        The topic that was consumed.
    group
        The consumer group that could not handle them.
    """

    async def work() -> list[Message[bytes]]:
        async with connected(cluster) as mq:
            begin, ends = await _left(mq, topic, group)
            return [message async for message in _between(mq, _dead(topic, group), begin, ends)]

    messages = run(work())
    if output == "json":
        import json

        print_json([{**_story(message), "message": json.loads(as_json(message))} for message in messages])
    elif not messages:
        say(f"{group} has given up no message of {topic} that is still to be handled")
    else:
        columns = ("partition", "offset", "attempts", "error", "from_topic", "from_partition", "from_offset")
        print_table(
            [name.upper().replace("_", " ") for name in columns],
            [[str(_story(message)[name]) for name in columns] for message in messages],
        )
    return Exit.OK


@app.command(help_epilogue="")
def replay(topic: str, group: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Put the dead messages back into the topic that they came from.

    Each is put back once, also if this is interrupted and begun again: its
    record and the note that it was put back are stored as one act. All groups
    that consume the topic see it again.

    Example: corgi dlq replay orders billing

    JSON: {"replayed"}

    Parameters
    ----------
    topic
        The topic that was consumed.
    group
        The consumer group that could not handle them.
    """

    async def work() -> int:
        from corgi.base.dead_letters import OWN
        from corgi.client.messages import Message

        def back(dead: Message[bytes]) -> Message[bytes]:
            headers = tuple([header for header in dead.headers if header[0] not in OWN])
            return Message(topic, dead.partition, key=dead.key, value=dead.value, headers=headers)

        async with connected(cluster) as mq:
            begin, ends = await _left(mq, topic, group)
            return await _done_with(mq, _dead(topic, group), group, begin, ends, back)

    count = run(work(), until_terminated=True) or 0
    if output == "json":
        print_json({"replayed": count})
    else:
        say(f"{plural(count, 'message')} put back")
    return Exit.OK


@app.command(help_epilogue="")
def retry(topic: str, group: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Have the group handle its dead messages once more, where they were.

    Only for topics with queues. Nothing is published, and other groups see
    nothing of it. Messages that the topic does not store any more cannot be
    handled again; corgi dlq replay puts them back.

    Example: corgi dlq retry inbox push

    JSON: {"retried"}

    Parameters
    ----------
    topic
        The topic that was consumed.
    group
        The consumer group that could not handle them.
    """

    async def work() -> int:
        async with connected(cluster) as mq:
            name = _dead(topic, group)
            begin, ends = await _left(mq, topic, group)
            stored = await mq.topics.offsets(topic, "earliest")
            places: dict[int, list[int]] = {}
            async for message in _between(mq, name, begin, ends):
                story = _story(message)
                partition, offset = story["from_partition"], story["from_offset"]
                if offset < stored.get(partition, 0):
                    text = f"{topic}/{partition} does not store the message at offset {offset} any more"
                    raise CorgiError("offset-out-of-range", text, hint=f"corgi dlq replay {topic} {group}")
                places.setdefault(partition, []).append(offset)
            for partition, offsets in places.items():
                await mq.queues.reopen(topic, partition, offsets, group=group)
            await _done_with(mq, name, group, begin, ends, lambda _: None)
            return sum(map(len, places.values()))

    count = run(work(), until_terminated=True) or 0
    if output == "json":
        print_json({"retried": count})
    else:
        say(f"{plural(count, 'message')} will be handled again")
    return Exit.OK


@app.command(help_epilogue="")
def drop(topic: str, group: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Be done with the dead messages: nobody will handle them any more.

    They stay readable in the topic TOPIC.dead.GROUP for as long as that keeps
    them, and corgi dlq list shows them no more.

    Example: corgi dlq drop orders billing

    JSON: {"dropped"}

    Parameters
    ----------
    topic
        The topic that was consumed.
    group
        The consumer group that could not handle them.
    """

    async def work() -> int:
        async with connected(cluster) as mq:
            begin, ends = await _left(mq, topic, group)
            return await _done_with(mq, _dead(topic, group), group, begin, ends, lambda _: None)

    count = run(work(), until_terminated=True) or 0
    if output == "json":
        print_json({"dropped": count})
    else:
        say(f"{plural(count, 'message')} dropped")
    return Exit.OK


async def _between(mq: Corgi, name: str, begin: dict[int, int], ends: dict[int, int]) -> AsyncIterator[Message[bytes]]:
    """The messages of a topic from the one place to the other, in each partition that has some."""
    numbers = [number for number, end in ends.items() if begin[number] < end]
    if numbers:
        first, last = ({number: places[number] for number in numbers} for places in (begin, ends))
        async for message in mq.replay(name, first, last):
            yield message


async def _done_with(
    mq: Corgi,
    name: str,
    group: str,
    begin: dict[int, int],
    ends: dict[int, int],
    result: Callable[[Message[bytes]], Message[bytes] | None],
) -> int:
    """Have the dead count as put back, and store their results, if there are any, as one act with that; how many."""
    import asyncio

    wanted = {partition: end for partition, end in ends.items() if begin[partition] < end}
    stop = asyncio.Event()
    count = 0

    async def one(dead: Message[bytes]) -> Message[bytes] | None:
        nonlocal count
        if dead.offset >= ends.get(dead.partition, 0):
            return None
        count += 1
        if dead.offset + 1 >= wanted.get(dead.partition, 0):
            wanted.pop(dead.partition, None)
            if not wanted:
                stop.set()
        return result(dead)

    if wanted:
        replayer = _replayer(group)
        await mq.run(
            one, name, group=replayer, semantics="exactly_once", order="partition", start="earliest", stop=stop
        )
    return count


def _dead(topic: str, group: str) -> str:
    from corgi.base.dead_letters import dead_topic

    return dead_topic(topic, group)


def _replayer(group: str) -> str:
    return f"{group}.{REPLAY}"


async def _left(mq: Corgi, topic: str, group: str) -> tuple[dict[int, int], dict[int, int]]:
    """Where the dead that were not put back begin, and where they end. Raises "unknown-topic", "unknown-group"."""
    name = _dead(topic, group)
    try:
        begin = await mq.topics.offsets(name, "earliest")
    except CorgiError as error:
        if error.code != "unknown-topic":
            raise
        await mq.topics.offsets(topic)
        await mq.groups.describe(group)
        return {}, {}  # both are there, and none has died yet
    try:
        units = (await mq.groups.describe(_replayer(group))).units
    except CorgiError as error:
        if error.code != "unknown-group":
            raise
        units = ()
    done = {unit.partition: unit.checkpoint for unit in units if unit.topic == name}
    ends = await mq.topics.offsets(name, "latest")
    return {number: max(first, done.get(number, 0)) for number, first in begin.items()}, ends


def _story(message: Message[bytes]) -> dict[str, Any]:
    """What its headers tell."""

    def told(name: str) -> str:
        return (message.header(f"corgi-{name}") or b"").decode(errors="replace")

    def number(name: str) -> int:
        text = told(name)
        return int(text[:18]) if text.isascii() and text.isdigit() else -1

    return {
        "partition": message.partition,
        "offset": message.offset,
        "attempts": number("attempt"),
        "error": told("error"),
        "from_topic": told("topic"),
        "from_partition": number("partition"),
        "from_offset": number("offset"),
    }
