"""``corgi pub``: lines become messages."""

from __future__ import annotations

import contextlib
import errno
import os
import shlex
import sys
import threading
import time
from collections import Counter, deque
from typing import TYPE_CHECKING, Annotated, Any, Literal

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.input_files import STDIN, unreadable
from corgi.cli.input_lines import KeyOf, key_reader, read_chunks
from corgi.cli.output import OutputOption, print_json
from corgi.cli.terminal import plural, say

if TYPE_CHECKING:
    from collections.abc import Coroutine, Generator, Iterator

    from corgi.client.corgi import Corgi
    from corgi.client.publish.receipts import PendingReceipt
    from corgi.client.timers import Timer

Acks = Literal["quorum", "leader", "none"]
Codec = Literal["none", "lz4", "zstd", "gzip", "snappy"]
LATER_MAX = 1_000  # messages with a delay that are on their way
CHUNKS_AHEAD = 2  # read before they are published
SETTLE_S = 2.0  # for the acknowledgements, once it has been interrupted or a message has failed
TOLD_S = 0.5  # between two lines of progress
OF_A_LINE = ("record-too-large", "invalid-record")  # what is wrong with it, and not with the topic or the cluster


def pub(
    topic: str,
    file: str = "-",
    /,
    *,
    key: str | None = None,
    key_column: str | None = None,
    separator: str | None = None,
    partition: int | None = None,
    header: Annotated[tuple[str, ...], Parameter(negative=())] = (),
    acks: Acks = "quorum",
    compression: Codec = "none",
    delay: str | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Publish each line of a file, or of stdin, as a message. Empty lines are
    left out.

    It ends when every message is acknowledged: durable on a majority of the
    nodes. Without a majority, a topic with availability=available has them
    spooled on one node, and that is told.

    Examples:

    echo hello | corgi pub greetings

    corgi pub flights flights.csv.gz --key-column tailnum      (CSV with a
    header; the whole line is the value)

    corgi pub users --separator :      (the key stands before the first ":",
    the value behind it)

    tail -F app.log | corgi pub logs --key web-1

    echo "Time to go" | corgi pub reminders --delay 1h30m

    JSON: {"topic", "published", "bytes", "seconds"}, and if some of them were
    spooled, "spooled": {node: messages}

    Parameters
    ----------
    topic
        Where to.
    file
        Lines, plain or compressed (gzip, bzip2, xz, zstd), in UTF-8 or UTF-16;
        "-" is stdin.
    key
        The key of all messages. Messages of one key stay in order.
    key_column
        The column that holds the key: its name in the first line, or its
        number from 1.
    separator
        What ends a column; by default a comma. Without --key-column: what ends
        the key.
    partition
        Where all messages go, whatever their key.
    header
        NAME=VALUE, for all messages; may be given several times.
    acks
        quorum: on the disks of a majority. leader: on one disk. none: not
        waited for.
    compression
        Of the batches.
    delay
        After which the messages are published, such as 30s or 2h; corgi timer
        ls shows them until then.
    """
    headers = [_header(pair) for pair in header]
    _check_there(topic, file)
    key_of = key_reader(key=key, column=key_column, separator=separator)
    if delay is not None:
        from corgi.client.arguments import seconds

        seconds(delay, "--delay")
        if acks != "quorum" or compression != "none":
            raise CorgiError("invalid-argument", "messages with a --delay are stored with acks quorum, and as they are")
    press = _Press(topic, key_of, partition, headers, acks, delay)

    async def work() -> None:
        async with connected(cluster, compression=compression) as mq:
            await press.run(mq, read_chunks(file, quoted=None if key_column is None else separator or ","))

    if file in STDIN and sys.stdin is not None and sys.stdin.isatty():
        say("each line that you type is a message; Ctrl-D ends")
    began = time.monotonic()
    try:
        run(work())
    except (CorgiError, KeyboardInterrupt):
        press.clear()
        press.count_all()
        if press.acknowledged or press.open:
            say(press.told())
        press.tell_spooled()
        raise
    press.clear()
    took_s = time.monotonic() - began
    if output == "json":
        document = {"topic": topic, "published": press.acknowledged, "bytes": press.bytes, "seconds": round(took_s, 3)}
        spooled = {str(node): count for node, count in sorted(press.spooled.items())}
        print_json(document | ({"spooled": spooled} if spooled else {}))
    else:
        what = "published" if delay is None else f"stored, to be published in {delay}:"
        say(f"{what} {plural(press.acknowledged, 'message')} in {took_s:.1f} s")
        press.tell_spooled()
    return Exit.OK


class _Press:
    """Publishes chunks of lines while the next ones are read, and keeps count of the acknowledgements."""

    def __init__(
        self,
        topic: str,
        key_of: KeyOf,
        partition: int | None,
        headers: list[tuple[str, bytes | None]],
        acks: Acks,
        delay: str | None,
    ) -> None:
        import asyncio

        self._topic = topic
        self._key_of = key_of
        self._partition = partition
        self._headers = headers or None
        self._acks = acks
        self._delay = delay
        self._open: deque[tuple[PendingReceipt | _Later, int]] = deque()  # with the number of its line
        self._more = asyncio.Event()  # lines were read, or there are no more
        self._ended = False
        self._told_at = time.monotonic()
        self._told = False
        self.acknowledged = 0
        self.bytes = 0
        self.spooled: Counter[int] = Counter()  # of those acknowledged, by node

    @property
    def open(self) -> int:
        """Messages that were published and not acknowledged."""
        return len(self._open)

    def told(self) -> str:
        """What became of the messages, and from which line on somebody has to look."""
        told = f"published {plural(self.acknowledged, 'message')}, {self.open} "
        told += "has no acknowledgement" if self.open == 1 else "have no acknowledgement"
        return f"{told}, from line {self._open[0][1]} on" if self._open else told

    def tell_spooled(self) -> None:
        for node, count in sorted(self.spooled.items()):
            say(f"{plural(count, 'message')} spooled on node {node}: on its disk alone until a majority is back")

    async def run(self, mq: Corgi, chunks: Iterator[list[bytes]]) -> None:
        """Until the lines end. Raises the error of the first message that failed, also while no line comes."""
        import asyncio

        reader = _Reader(chunks)
        try:
            await self._press(mq, reader)
        except (CorgiError, asyncio.CancelledError):
            with contextlib.suppress(TimeoutError):  # what is on its way is known soon, and counted then
                async with asyncio.timeout(SETTLE_S):
                    await mq.flush()
            raise

    async def _press(self, mq: Corgi, reader: _Reader) -> None:
        import asyncio

        number = 1
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._settle_all())
                while (chunk := await reader.next()) is not None:
                    for line in chunk:
                        if (record := self._key_of(line)) is not None:
                            await self._publish(mq, number, *record)
                        number += 1 + line.count(b"\n")
                    self._more.set()
                    self._tell()
                self._ended = True
                self._more.set()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _settle_all(self) -> None:
        """Count the acknowledgements as they come."""
        while self._open or not self._ended:
            if self._open:
                try:
                    await self._open[0][0]
                except CorgiError as error:
                    raise _of_line(self._open[0][1], error) from None
                self._settle()
            else:
                self._more.clear()
                await self._more.wait()

    def count_all(self) -> None:
        """Once the client is closed: count what was acknowledged behind a message that was not."""
        left = [(pending, number) for pending, number in self._open if not _is_stored(pending)]
        for pending, _ in self._open:
            if _is_stored(pending):
                self._count(pending)
        self._open = deque(left)

    def clear(self) -> None:
        """Wipe the line of progress off the terminal."""
        if self._told:
            sys.stderr.write("\r\x1b[K")

    async def _publish(self, mq: Corgi, number: int, key: bytes | None, value: bytes) -> None:
        if self._delay is not None:
            if len(self._open) >= LATER_MAX:
                await self._open[0][0]
                self._settle()
            storing = mq.publish(
                self._topic, value, key=key, headers=self._headers, partition=self._partition, delay=self._delay
            )
            self._open.append((_Later(storing), number))
            self.bytes += len(value)
            return
        while True:
            try:
                pending = mq.publish_nowait(
                    self._topic, value, key=key, headers=self._headers, partition=self._partition, acks=self._acks
                )
            except CorgiError as error:
                if error.code != "overloaded":
                    raise _of_line(number, error) from None
                await mq.ready()
                self._settle()
                continue
            self._open.append((pending, number))
            self.bytes += len(value)
            return

    def _settle(self) -> None:
        """Take the acknowledged ones off the front; raises the error of one that failed."""
        try:
            while self._open and self._open[0][0].done:
                self._count(self._open[0][0])
                _ = self._open.popleft()
        except CorgiError as error:
            raise _of_line(self._open[0][1], error) from None

    def _count(self, pending: PendingReceipt | _Later) -> None:
        if node := getattr(pending.result(), "spooled_on", 0):
            self.spooled[node] += 1
        self.acknowledged += 1

    def _tell(self) -> None:
        now = time.monotonic()
        if now - self._told_at > TOLD_S and sys.stderr.isatty():
            self._told_at = now
            self._told = True
            sys.stderr.write(f"\r{self.acknowledged} acknowledged, {len(self._open)} under way ")
            sys.stderr.flush()


class _Later:
    """A message with a delay on its way to the cluster, in the manner of a PendingReceipt."""

    def __init__(self, storing: Coroutine[Any, Any, Timer]) -> None:
        import asyncio

        self._task = asyncio.create_task(storing)

    @property
    def done(self) -> bool:
        return self._task.done()

    def result(self) -> Timer:
        return self._task.result()

    def __await__(self) -> Generator[Any, None, Timer]:
        return self._task.__await__()


def _of_line(number: int, error: CorgiError) -> CorgiError:
    """The error, which names the line if that is what is wrong."""
    if error.code not in OF_A_LINE:
        return error
    return CorgiError(error.code, f"line {number}: {error.message}", hint=error.hint)


def _is_stored(pending: PendingReceipt | _Later) -> bool:
    try:
        return pending.done and pending.result() is not None
    except CorgiError:
        return False


class _Reader:
    """Reads chunks in a thread that nobody waits for at the end: stdin may have none."""

    def __init__(self, chunks: Iterator[list[bytes]]) -> None:
        import asyncio

        self._chunks = chunks
        self._loop = asyncio.get_running_loop()
        self._read: asyncio.Queue[list[bytes] | CorgiError | None] = asyncio.Queue()
        self._room = threading.Semaphore(CHUNKS_AHEAD)
        threading.Thread(target=self._run, name="corgi pub", daemon=True).start()

    async def next(self) -> list[bytes] | None:
        """None at the end. Raises CorgiError where the lines cannot be read on."""
        chunk = await self._read.get()
        self._room.release()
        if isinstance(chunk, CorgiError):
            raise chunk
        return chunk

    def _run(self) -> None:
        last: CorgiError | None = None
        with contextlib.suppress(RuntimeError):  # the loop is closed: nobody wants more
            try:
                for chunk in self._chunks:
                    self._hand_over(chunk)
            except CorgiError as error:
                last = error
            self._hand_over(last)

    def _hand_over(self, chunk: list[bytes] | CorgiError | None) -> None:
        self._room.acquire()
        self._loop.call_soon_threadsafe(self._read.put_nowait, chunk)


def _check_there(topic: str, file: str) -> None:
    """Elsewhere the text of a message stands there. Raises CorgiError "invalid-argument"."""
    if file not in STDIN and not os.path.exists(file):
        error = unreadable(file, FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT)))
        hint = f"check the path, or, if it is the message: echo {shlex.quote(file)} | corgi pub {topic}"
        raise CorgiError(error.code, error.message, hint=hint)


def _header(pair: str) -> tuple[str, bytes | None]:
    name, equals, value = pair.partition("=")
    if not equals or not name:
        raise CorgiError("invalid-argument", f"--header {pair!r} is not NAME=VALUE", hint="see: corgi pub --help")
    return name, value.encode()
