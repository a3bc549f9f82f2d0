"""``corgi pub``: publish lines as messages."""

import contextlib
import errno
import os
import shlex
import sys
import threading
import time
from collections import Counter, deque
from typing import Annotated, Any, Literal
lazy import asyncio
lazy from collections.abc import Generator, Iterator

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.base.jobs.job_headers import check_job_options
from corgi.base.support.portions import Portions
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.messages.input_csv import CsvFormat
from corgi.cli.messages.input_files import STDIN, check_encoding, unreadable
from corgi.cli.messages.input_lines import KeyOf, key_reader, read_chunks
from corgi.cli.output import OutputOption, print_json
from corgi.cli.terminal import plural, say
lazy from corgi.base.topics.topic_settings import ParsedSettings
lazy from corgi.client.arguments import seconds, topic_name
lazy from corgi.client.corgi import Corgi
lazy from corgi.client.messages import Receipt
lazy from corgi.client.publish.gathering import Gatherer
lazy from corgi.client.publish.job_options import job_headers
lazy from corgi.client.publish.once import Fields, Once, publish_in_order
lazy from corgi.client.publish.receipts import PendingReceipt
lazy from corgi.client.publish.timers import Timer
lazy from corgi.client.tasks import start_task
lazy from corgi.client.trace_context import with_current_trace
lazy from corgi.client.transport.requests import route_of

Acks = Literal["quorum", "leader", "none"]
Codec = Literal["none", "lz4", "zstd", "gzip", "snappy"]
PENDING_TIMERS_MAX = 1_000  # delayed publishes in flight
DEDUPLICATED_MAX = 2_048  # lines with --dedup-id that are published together
CHUNKS_AHEAD = 2  # read ahead of publishing
DRAIN_S = 2.0  # wait for outstanding acknowledgements after an interrupt or a failure
PROGRESS_S = 0.5  # between progress updates
LINE_ERRORS = ("record-too-large", "invalid-record")  # caused by a line, not by the topic or cluster


def pub(
    topic: str,
    file: str = "-",
    /,
    *,
    key: str | None = None,
    key_column: str | None = None,
    separator: str | None = None,
    encoding: str | None = None,
    partition: int | None = None,
    header: Annotated[tuple[str, ...], Parameter(negative=())] = (),
    acks: Acks = "quorum",
    compression: Codec = "none",
    delay: str | None = None,
    priority: int | None = None,
    expires: str | None = None,
    dedup_id: str | None = None,
    dedup_for: str | None = None,
    timer_id: str | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Publish each non-empty line of a file or stdin as a message.

    The command exits when every message is acknowledged. It stops at the first
    failure and reports the line number. If a topic with availability=available
    has no majority, the messages are spooled on one node, which is reported.

    Examples:

    echo hello | corgi pub greetings
    tail -F app.log | corgi pub logs --key web-1
    echo "Time to go" | corgi pub reminders --delay 1h30m

    # CSV with a header line; the whole row is the value
    corgi pub flights flights.csv.gz --key-column tailnum

    # JSON Lines
    corgi pub orders orders.jsonl --key-column customer

    # Lines of the form KEY:VALUE
    corgi pub users --separator :

    JSON: {"topic", "published", "bytes", "seconds"}, plus "spooled": {node:
    messages} if any were spooled, and "duplicates" with --dedup-id or --timer-id.

    Parameters
    ----------
    topic
        The topic to publish to.
    file
        Plain or compressed (gzip, bzip2, xz, zstd). Text with a byte order mark is converted to UTF-8. "-" is stdin.
    key
        The key of all messages. Messages with the same key stay in order.
    key_column
        The CSV column that holds the key: a name in the header line, which is not published, or a number from 1.
        A name matches in any case. Spaces around an unquoted key, blank rows and repeated headers are dropped.
        Title and comment lines above the header are skipped and reported. Quoted fields may contain line breaks.
        A later line that is no row, such as a footer without a separator, is an error.
        In JSON Lines, it is the exact name of a field with text or a whole number.
    separator
        With --key-column, the column separator. Default: the comma, semicolon, tab or | of the header line, or a
        comma without a header. Alone, the text between key and value.
    encoding
        Convert a file without a byte order mark from this encoding to UTF-8, such as utf-16-le or cp1252.
        Default: its bytes are published unchanged.
    partition
        Publish all messages to this partition, regardless of their key.
    header
        NAME=VALUE, added to every message. Repeatable.
    acks
        Wait for a majority of disks (quorum), for one disk (leader), or not at all (none).
    compression
        The compression codec for batches.
    delay
        Deliver the messages after this delay, such as 30s or 2h. See corgi timer list.
    priority
        In a topic with priorities, from 0 (the default) upwards. Higher is sooner.
    expires
        In a topic with queues, drop the messages that no worker has received this long from now, such as 10m.
    dedup_id
        Store nothing that an earlier command with this ID has stored. From line 2 on, the ID is ID/LINE.
    dedup_for
        How long the cluster remembers --dedup-id. Default: 10m.
    timer_id
        With --delay, a name for corgi timer cancel. From line 2 on, the name is NAME/LINE.
    """
    headers = [parse_header(pair) for pair in header]
    if priority is not None or expires is not None:
        headers = job_headers(headers, priority, expires)
    _check_file_exists(topic, file)
    check_encoding(encoding)
    key_of = key_reader(key=key, column=key_column, separator=separator)
    if delay is not None:
        seconds(delay, "--delay")
        if acks != "quorum" or compression != "none":
            raise CorgiError("invalid-argument", "--delay requires --acks quorum and no --compression")
    publisher = _Publisher(topic, key_of, partition, headers, acks, delay)
    given = {"dedup_id": dedup_id, "dedup_for": dedup_for, "timer_id": timer_id}
    publisher.once = {name: text for name, text in given.items() if text is not None}

    async def work() -> None:
        async with connected(cluster, compression=compression) as mq:
            csv = None if key_column is None else CsvFormat(key_column, separator)
            if priority is not None or expires is not None:
                settings = ParsedSettings.of((await mq.topics.describe(topic)).config)
                check_job_options(topic, settings, priority, expires=expires is not None)
            await publisher.run(mq, read_chunks(file, csv=csv, encoding=encoding))

    if file in STDIN and sys.stdin is not None and sys.stdin.isatty():
        say("type one message per line; press Ctrl-D to finish")
    began = time.monotonic()
    try:
        run(work())
    except CorgiError, KeyboardInterrupt:
        publisher.clear()
        publisher.count_all()
        if publisher.acknowledged or publisher.open:
            say(publisher.summary())
        if count := publisher.count_in_doubt():
            say(f"{plural(count, 'message')} without an acknowledgement may be stored")
        publisher.report_spooled()
        raise
    publisher.clear()
    took_s = time.monotonic() - began
    if output == "json":
        document = {
            "topic": topic,
            "published": publisher.acknowledged,
            "bytes": publisher.bytes,
            "seconds": round(took_s, 3),
        }
        document |= {"duplicates": publisher.duplicates} if publisher.once else {}
        spooled = {str(node): count for node, count in sorted(publisher.spooled.items())}
        print_json(document | ({"spooled": spooled} if spooled else {}))
    else:
        verb = "published" if delay is None else f"stored, to be published in {delay}:"
        say(f"{verb} {plural(publisher.acknowledged, 'message')} in {took_s:.1f} s")
        if publisher.duplicates:
            say(f"{plural(publisher.duplicates, 'message')} had been stored before, and nothing was added for them")
        publisher.report_spooled()
    return Exit.OK


class _Publisher:
    """Publishes chunks of lines while the next ones are being read, and counts acknowledgements."""

    def __init__(
        self,
        topic: str,
        key_of: KeyOf,
        partition: int | None,
        headers: list[tuple[str, bytes | None]],
        acks: Acks,
        delay: str | None,
    ) -> None:
        self._topic = topic
        self._key_of = key_of
        self._partition = partition
        self._headers = headers or None
        self._acks = acks
        self._delay = delay
        self._open: deque[tuple[PendingReceipt | _PendingTimer, int]] = deque()  # with the number of its line
        self._portions = Portions()  # of delayed lines
        self._more = asyncio.Event()  # lines were read, or there are no more
        self._ended = False
        self._progress_at = time.monotonic()
        self._progress_shown = False
        self.once: dict[str, str] = {}  # the arguments of a deduplicated publish
        self._unsent: list[tuple[int, bytes | None, bytes]] = []  # deduplicated lines, with their numbers and keys
        self.duplicates = 0
        self.acknowledged = 0
        self.bytes = 0
        self.spooled: Counter[int] = Counter()  # acknowledged messages that were spooled, by node

    @property
    def open(self) -> int:
        """The number of published messages that are not yet acknowledged."""
        return len(self._open)

    def count_in_doubt(self) -> int:
        """Return how many of the unacknowledged messages may be stored."""
        return sum(_may_be_stored(pending) for pending, _ in self._open)

    def summary(self) -> str:
        """Describe how many messages were acknowledged, and the first line that was not."""
        summary = f"published {plural(self.acknowledged, 'message')}, {self.open} "
        summary += "has no acknowledgement" if self.open == 1 else "have no acknowledgement"
        return f"{summary}, from line {self._open[0][1]} on" if self._open else summary

    def report_spooled(self) -> None:
        for node, count in sorted(self.spooled.items()):
            say(f"{plural(count, 'message')} spooled on node {node}: stored only on its disk until a majority returns")

    async def run(self, mq: Corgi, chunks: Iterator[list[bytes]]) -> None:
        """Publish until the input ends. Raises the first publish error, even while waiting for input."""
        reader = _Reader(chunks)
        try:
            with mq._shell.core.producer.bulk(self._topic):
                await self._publish_all(mq, reader)
        except CorgiError, asyncio.CancelledError:
            with contextlib.suppress(TimeoutError, CorgiError):  # give in-flight messages a moment to be counted
                async with asyncio.timeout(DRAIN_S):
                    await mq.flush()
            raise

    async def _publish_all(self, mq: Corgi, reader: _Reader) -> None:
        number = 1
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._collect_all())
                while (chunk := await reader.next()) is not None:
                    for line in chunk:
                        if (record := self._key_of(line)) is not None:
                            await self._publish(mq, number, *record)
                        number += 1 + line.count(b"\n")
                    await self._publish_unsent(mq)
                    self._more.set()
                    self._show_progress()
                self._ended = True
                self._more.set()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _collect_all(self) -> None:
        """Count acknowledgements as they arrive."""
        while self._open or not self._ended:
            if self._open:
                try:
                    await self._open[0][0]
                except CorgiError as error:
                    raise _with_line(self._open[0][1], error) from None
                self._collect()
            else:
                self._more.clear()
                await self._more.wait()

    def count_all(self) -> None:
        """Count messages that were acknowledged after an unacknowledged one. Call after closing the client."""
        left = [(pending, number) for pending, number in self._open if not _is_stored(pending)]
        for pending, _ in self._open:
            if _is_stored(pending):
                self._count(pending)
        self._open = deque(left)

    def clear(self) -> None:
        """Erase the progress line."""
        if self._progress_shown:
            sys.stderr.write("\r\x1b[K")

    async def _publish(self, mq: Corgi, number: int, key: bytes | None, value: bytes) -> None:
        if "dedup_id" in self.once and self._acks == "quorum":
            self._unsent.append((number, key, value))
            if len(self._unsent) == DEDUPLICATED_MAX:
                await self._publish_unsent(mq)
            return
        if self._delay is not None or self.once:
            if len(self._open) >= (1 if self.once else PENDING_TIMERS_MAX):  # named timers could overtake
                await self._open[0][0]
                self._collect()
            if self._portions.is_full:
                while self._open:
                    await self._open[0][0]
                    self._collect()
                self._portions.finish(time.monotonic())
            self._portions.add(len(key or b"") + len(value), time.monotonic())
            options: dict[str, Any] = {"delay": self._delay, "acks": self._acks, **self._once_of(number)}
            storing = mq.publish(
                self._topic, value, key=key, headers=self._headers, partition=self._partition, **options
            )
            self._open.append((_PendingTimer(start_task(storing)), number))
            self.bytes += len(value)
            return
        while True:
            try:
                pending = mq.publish_nowait(
                    self._topic, value, key=key, headers=self._headers, partition=self._partition, acks=self._acks
                )
            except CorgiError as error:
                if error.code != "overloaded":
                    raise _with_line(number, error) from None
                await mq.ready()
                self._collect()
                continue
            self._open.append((pending, number))
            self.bytes += len(value)
            return

    def _once_of(self, number: int) -> dict[str, str]:
        """Return the arguments that deduplicate a line."""
        suffix = "" if number == 1 else f"/{number}"
        return {name: text if name == "dedup_for" else text + suffix for name, text in self.once.items()}

    async def _publish_unsent(self, mq: Corgi) -> None:
        """Publish the deduplicated lines that have been read, and wait for them, so that later ones cannot overtake."""
        if not self._unsent:
            return
        lines, self._unsent = self._unsent, []
        headers = with_current_trace(self._headers) or ()
        messages: list[tuple[Fields, Once]] = []
        for number, key, value in lines:
            ids = self._once_of(number)
            once = Once(ids["dedup_id"], ids.get("dedup_for"), ids.get("timer_id"), self._delay, None)
            messages.append(((key, value, headers), once))
            self.bytes += len(value)
        outcomes: dict[int, Timer | Receipt | CorgiError] = {}
        unreported = CorgiError("outcome-unknown", "the command was interrupted", in_doubt=True)
        shell = mq._shell
        await route_of(shell, topic_name(self._topic))  # its failure leaves no line in doubt
        try:
            await publish_in_order(
                Gatherer(shell), mq.timers, self._topic, self._partition, messages, outcomes.__setitem__
            )
            unreported = CorgiError("closed", "an earlier line has failed", in_doubt=False)
        finally:
            for position, (number, _, _) in enumerate(lines):
                self._open.append((_PendingTimer.ended(outcomes.get(position, unreported)), number))
        for position, (number, _, _) in enumerate(lines):
            if isinstance(error := outcomes.get(position), CorgiError):
                raise _with_line(number, error)
        self._collect()

    def _collect(self) -> None:
        """Remove acknowledged messages from the front. Raises the error of a failed message."""
        try:
            while self._open and self._open[0][0].done:
                self._count(self._open[0][0])
                _ = self._open.popleft()
        except CorgiError as error:
            raise _with_line(self._open[0][1], error) from None

    def _count(self, pending: PendingReceipt | _PendingTimer) -> None:
        if node := getattr(pending.result(), "spooled_on", 0):
            self.spooled[node] += 1
        self.duplicates += pending.result().duplicate
        self.acknowledged += 1

    def _show_progress(self) -> None:
        now = time.monotonic()
        if now - self._progress_at > PROGRESS_S and sys.stderr.isatty():
            self._progress_at = now
            self._progress_shown = True
            sys.stderr.write(f"\r{self.acknowledged} acknowledged, {len(self._open)} in flight ")
            sys.stderr.flush()


class _PendingTimer:
    """A delayed or deduplicated publish in flight, with the interface of PendingReceipt."""

    def __init__(self, task: asyncio.Future[Timer | Receipt]) -> None:
        self._task = task

    @classmethod
    def ended(cls, outcome: Timer | Receipt | CorgiError) -> _PendingTimer:
        future: asyncio.Future[Timer | Receipt] = asyncio.Future()
        if isinstance(outcome, CorgiError):
            future.set_exception(outcome)
            future.exception()  # so that it is not logged as unobserved
        else:
            future.set_result(outcome)
        return cls(future)

    @property
    def done(self) -> bool:
        return self._task.done()

    def result(self) -> Timer | Receipt:
        return self._task.result()

    def __await__(self) -> Generator[Any, None, Timer | Receipt]:
        return self._task.__await__()


def _with_line(number: int, error: CorgiError) -> CorgiError:
    """Add the line number to an error that the line's content caused."""
    if error.code not in LINE_ERRORS:
        return error
    return CorgiError(error.code, f"line {number}: {error.message}", hint=error.hint)


def _is_stored(pending: PendingReceipt | _PendingTimer) -> bool:
    try:
        return pending.done and pending.result() is not None
    except CorgiError:
        return False


def _may_be_stored(pending: PendingReceipt | _PendingTimer) -> bool:
    try:
        return not pending.done or pending.result() is not None
    except CorgiError as error:
        return error.in_doubt
    except asyncio.CancelledError:
        return True


class _Reader:
    """Reads chunks in a daemon thread, because a read from stdin may block forever."""

    def __init__(self, chunks: Iterator[list[bytes]]) -> None:
        self._chunks = chunks
        self._loop = asyncio.get_running_loop()
        self._read: asyncio.Queue[list[bytes] | CorgiError | None] = asyncio.Queue()
        self._slots = threading.Semaphore(CHUNKS_AHEAD)
        threading.Thread(target=self._run, name="corgi pub", daemon=True).start()

    async def next(self) -> list[bytes] | None:
        """Return the next chunk, or None at the end of the input. Raises CorgiError if reading fails."""
        chunk = await self._read.get()
        self._slots.release()
        if isinstance(chunk, CorgiError):
            raise chunk
        return chunk

    def _run(self) -> None:
        last: CorgiError | None = None
        with contextlib.suppress(RuntimeError):  # the event loop has closed
            try:
                for chunk in self._chunks:
                    self._hand_over(chunk)
            except CorgiError as error:
                last = error
            self._hand_over(last)

    def _hand_over(self, chunk: list[bytes] | CorgiError | None) -> None:
        self._slots.acquire()
        self._loop.call_soon_threadsafe(self._read.put_nowait, chunk)


def _check_file_exists(topic: str, file: str) -> None:
    """Reject a missing file, with a hint for users who passed the message text instead."""
    if file not in STDIN and not os.path.exists(file):
        error = unreadable(file, FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT)))
        hint = f"check the path; to publish this text, use: echo {shlex.quote(file)} | corgi pub {topic}"
        raise CorgiError(error.code, error.message, hint=hint)


def parse_header(pair: str) -> tuple[str, bytes | None]:
    name, equals, value = pair.partition("=")
    if not equals or not name:
        raise CorgiError("invalid-argument", f"--header {pair!r} is not NAME=VALUE", hint="see: corgi pub --help")
    return name, value.encode()
