"""``corgi sub``: print the messages of a topic."""

import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Annotated, NamedTuple
lazy import asyncio

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.messages.message_format import PLACEHOLDERS, Shown, as_json, compile_format, harmless
from corgi.cli.messages.schema_registry import RegistryOption, decoder_for
from corgi.cli.output import OutputOption
from corgi.cli.terminal import say
lazy from corgi.client.arguments import StartAt, seconds_in
lazy from corgi.client.consume.delivered import Delivered
lazy from corgi.client.consume.source import AttemptWithdrawn
lazy from corgi.client.corgi import Corgi
lazy from corgi.client.messages import Message
lazy from corgi.gateway.schemas.decoder import Decoder
lazy from corgi.gateway.schemas.framing import Decoded

REASONS_MAX = 100
_FORMAT_HELP = "Placeholders: " + ", ".join(f"%{letter} {meaning}" for letter, (meaning, _) in PLACEHOLDERS.items())


def sub(
    topic: str,
    /,
    *,
    start: str | None = None,
    count: int | None = None,
    until_end: Annotated[bool, Parameter(negative=())] = False,
    partition: Annotated[tuple[int, ...], Parameter(negative=())] = (),
    format: Annotated[str, Parameter(help=_FORMAT_HELP)] = "%v",
    group: str | None = None,
    concurrency: int = 1,
    schema_registry: RegistryOption = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Print the messages of a topic as they arrive, until Ctrl-C or SIGTERM.

    Messages of one partition are printed in order. If a node fails, the
    subscription continues on another node.

    Examples:

    # New messages only
    corgi sub flights

    # The first ten messages
    corgi sub flights --start earliest --count 10

    # Starting ten minutes ago, in a custom format
    corgi sub flights --start 10m --format "%T %p/%o %k"

    # As a member of a consumer group
    corgi sub flights --group watchers

    # Avro, Protobuf or JSON Schema messages
    corgi sub orders --schema-registry http://localhost:8081

    # Stored messages as JSON
    corgi sub flights --start 2026-01-31T12:00:00Z --until-end -o json

    JSON, one line per message: {"topic", "partition", "offset", "timestamp_ms",
    "key", "value", "headers": [{"name", "value"}]}. Bytes that are not UTF-8 are
    returned as "key_base64" and "value_base64". With a schema registry, a decoded
    value is JSON text and has "value_schema_id". One that cannot be decoded has
    "value_base64" and "value_error". The same holds for keys.

    Parameters
    ----------
    topic
        The topic to read.
    start
        latest, earliest, an offset, a time with a zone (2026-01-31T12:00:00Z), or an age (30s, 10m, 2h, 7d).
        The default is latest, or earliest with --group. There it applies only to partitions without a committed
        offset.
    count
        Exit after this many messages.
    until_end
        Exit after the last message that was stored when the command started.
    partition
        Read only this partition. Repeatable.
    group
        Join this consumer group, and acknowledge each message after printing it.
    concurrency
        With --group: how many messages with different keys are processed at once.
    """
    if group is not None and (partition or until_end):
        raise CorgiError("invalid-argument", "--group cannot be combined with --partition or --until-end")
    if group is None and concurrency != 1:
        raise CorgiError("invalid-argument", "--concurrency needs --group")
    if count is not None and count < 0:
        raise CorgiError("invalid-argument", f"--count {count}: expected 0 or more")
    decoder = decoder_for(schema_registry)
    printer = _Printer(None if output == "json" else compile_format(format), decoder)
    reader = _Reader(printer, count, on_terminal=sys.stdout.isatty() and output != "json")

    async def work() -> None:
        async with connected(cluster) as mq:
            if group is not None:
                await reader.consume(mq, topic, start_of("earliest" if start is None else start), group, concurrency)
                return
            await reader.run(mq, topic, start_of("latest" if start is None else start), partition, until_end=until_end)

    with decoder or contextlib.nullcontext():
        if count != 0:
            run(work(), until_terminated=True)
    return Exit.OK


class _Printer:
    """Turns messages into lines, with ``show`` or else as JSON. Each reason for a failed decoding is reported once."""

    def __init__(self, show: Callable[[Shown], bytes] | None, decoder: Decoder | None) -> None:
        self._show = show
        self._decoder = decoder
        self._reported: set[str] = set()

    async def lines(self, batch: Sequence[Message[bytes]]) -> list[bytes]:
        if self._decoder is None:
            return list(map(self._show or as_json, batch))
        decoded = await asyncio.to_thread(self._decoder.decode, [data for m in batch for data in (m.key, m.value)])
        if self._show is None:
            return [as_json(message, decoded) for message in batch]
        return [self._show(self._with_json(message, decoded)) for message in batch]

    def _with_json(self, message: Message[bytes], decoded: Mapping[bytes, Decoded]) -> Shown:
        fields = {"key": message.key, "value": message.value}
        for name, data in fields.items():
            found = decoded.get(data or b"")
            if found is not None and not found.reason:
                fields[name] = found.text
            elif found is not None and found.reason not in self._reported and len(self._reported) < REASONS_MAX:
                self._reported.add(found.reason)
                say(f"warning: the {name} at {message.partition}@{message.offset} is shown as bytes: {found.reason}")
        return _Fields(message.topic, message.partition, message.offset, message.timestamp, message.headers, **fields)


class _Fields(NamedTuple):
    """A message whose key and value may have been decoded."""

    topic: str
    partition: int
    offset: int
    timestamp: int
    headers: Sequence[tuple[str, bytes | None]]
    key: bytes | None
    value: bytes | None


class _Reader:
    """Writes messages to stdout until ``count`` is reached."""

    def __init__(self, printer: _Printer, count: int | None, *, on_terminal: bool) -> None:
        self._printer = printer
        self._left = count
        self._on_terminal = on_terminal

    async def run(self, mq: Corgi, topic: str, start: StartAt, partitions: tuple[int, ...], *, until_end: bool) -> None:
        """Read without a consumer group."""
        if until_end:
            batches = await _stored(mq, topic, start, partitions)
            async for batch in batches:
                if await self._take(batch):
                    return
            return
        async with mq.subscribe(topic, start=start, partitions=partitions or None) as subscription:
            if start == "latest" and self._on_terminal:
                await subscription.ready()
                say("waiting for new messages; to read stored messages, use --start earliest")
            async for batch in subscription.batches():
                if await self._take(batch):
                    return

    async def _take(self, batch: list[Message[bytes]]) -> bool:
        """Print a batch and return whether ``count`` is reached."""
        await self._write(batch if self._left is None else batch[: self._left])
        if self._left is not None:
            self._left -= len(batch)
        return self._left is not None and self._left <= 0

    async def consume(self, mq: Corgi, topic: str, start: StartAt, group: str, concurrency: int) -> None:
        """Read as a member of a consumer group."""
        stop = asyncio.Event()

        async def show(message: Delivered[bytes]) -> None:
            if self._left is not None:
                if self._left <= 0:
                    raise AttemptWithdrawn  # the message returns to the consumer group, and uses no attempt
                self._left -= 1
                if not self._left:
                    stop.set()
            await self._write([message])

        await mq.run(show, topic, group=group, start=start, concurrency=concurrency, stop=stop)

    async def _write(self, batch: Sequence[Message[bytes]]) -> None:
        lines = await self._printer.lines(batch)
        if self._on_terminal:
            lines = [harmless(line) for line in lines]
        sys.stdout.buffer.write(b"\n".join(lines) + b"\n")
        sys.stdout.buffer.flush()


async def _stored(
    mq: Corgi, topic: str, start: StartAt, partitions: tuple[int, ...]
) -> AsyncIterator[list[Message[bytes]]]:
    """Return the batches stored from ``start`` to the current end. Raises CorgiError "unknown-partition"."""
    ends = await mq.topics.offsets(topic)
    for partition in partitions:
        if partition not in ends:
            message = f"the topic {topic!r} has partitions 0 to {len(ends) - 1}, not {partition}"
            raise CorgiError("unknown-partition", message)
    if start == "earliest":  # the replay follows the log start if retention moves it meanwhile
        return mq.replay_batches(topic, "earliest", ends, partitions=partitions or None)
    if isinstance(start, str | datetime):
        begin = await mq.topics.offsets(topic, start)
    elif isinstance(start, int):
        begin = {n: max(start, first) for n, first in (await mq.topics.offsets(topic, "earliest")).items()}
    else:
        begin = dict(start)
    return mq.replay_batches(topic, begin, ends, partitions=partitions or None)


def start_of(text: str, option: str = "--start") -> StartAt:
    """Parse a start position: latest, earliest, an offset, a time or an age."""
    if text == "latest":
        return "latest"
    if text == "earliest":
        return "earliest"
    if text.isascii() and text.isdigit():
        return int(text)
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return _ago(text, option)
    if moment.tzinfo is None:
        raise CorgiError("invalid-argument", f"{option} {text} has no time zone", hint=f"in UTC: {text}Z")
    return moment


def _ago(text: str, option: str) -> datetime:
    try:
        ago_s = seconds_in(text, option)
    except CorgiError:
        raise CorgiError(
            "invalid-argument",
            f"{option} {text!r} is not a valid position",
            hint="use latest, earliest, an offset, a time such as 2026-01-31T12:00:00Z, or an age such as 10m",
        ) from None
    return datetime.fromtimestamp(max(0.0, datetime.now(UTC).timestamp() - ago_s), UTC)
