"""One Paxos group's spool on this node: a queue of files that is written at one end and drained at the other.

All waiting requests become one write and one sync. The oldest file is read, proposed one command at a time, and
deleted. Progress within a file is not stored: after a restart the file is proposed again, and the partitions drop the
duplicates (``state.partitions.spooled``).

Invariant: a request is answered only when it is durable. A file is deleted only when all its batches have an outcome.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from corgi.base import errors
from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset
from corgi.base.ports import SpoolFiles, SpoolName
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.core.log.spool import Entry, decode_file, encode_frame, file_name
from corgi.core.state.outcomes import Outcome

COMMAND_BATCHES_MAX = 256  # so that applying a command does not block the event loop
FILE_BATCHES_MAX = 2_048  # the same for reading a file
SUBMIT_TIMEOUT_S = 5.0
RETRY_S = 0.25
READS_MAX = 20  # failed reads before a file is set aside
HOLD_S = 0.5  # how long a reply waits for its offsets while the spool drains; this also lets draining catch up
LIFE_BITS = 20  # the low bits of a file's number; the others are the boot number, so that names never repeat

Result = tuple[int, Offset, int]
SPOOLED: Result = (errors.OK, Offset(-1), -1)


@dataclass(slots=True, eq=False)
class _File:
    """A spool file. ``messages`` is the number still waiting, or -1 until counted. A ``sealed`` file is complete.

    ``batches`` and ``results`` are known only for files that this process wrote.
    """

    name: SpoolName
    size: int = 0
    messages: int = 0
    sealed: bool = False
    damaged: bool = False
    failed_reads: int = 0
    batches: int = 0
    results: list[Result] = field(default_factory=list)


@dataclass(slots=True)
class _Request:
    entries: Sequence[Entry]
    done: Callable[[list[Result] | CorgiError], None]


@dataclass(slots=True)
class _Unanswered:
    """A durable request that is not answered yet. It is the batches of a file from ``first`` up to ``after``."""

    file: _File
    first: int
    after: int
    until: float
    done: Callable[[list[Result]], None]


class GroupSpool:
    """``bytes`` is the size of its files, and ``unwritten`` that of the batches waiting to be written."""

    def __init__(self, host: ServiceHost, disk: SpoolFiles, group: GroupId) -> None:
        self.bytes = 0
        self.unwritten = 0
        self._host = host
        self._disk = disk
        self._group = group
        self._files: deque[_File] = deque()
        self._number = host.options.boot << LIFE_BITS
        self._waiting: deque[_Request] = deque()
        self._writing: _File | None = None
        self._unanswered: deque[_Unanswered] = deque()
        self._left: list[Entry] | None = None  # the undrained batches of the oldest file, once it is read
        self._busy = False  # reading, proposing or deleting
        self._retry_at = 0.0
        self._begun_at = self._drained_at = float("-inf")

    @property
    def messages(self) -> int:
        """The number of waiting messages. After a restart, it includes only the files counted so far."""
        return sum([max(file.messages, 0) for file in self._files])

    @property
    def draining(self) -> bool:
        """Whether a majority has accepted some of the spool within the last HOLD_S."""
        return self._host.clock.now() - self._drained_at < HOLD_S

    def recover(self, sizes: Sequence[tuple[SpoolName, int]]) -> None:
        """Take over the files from before the restart, oldest first. They are sealed, since their ends may be torn."""
        self._files.extend(_File(name, size, messages=-1, sealed=True) for name, size in sizes)
        self.bytes = sum([size for _, size in sizes])
        self._number = max(self._number, sizes[-1][0].number)
        self._count(list(self._files))

    def take(self, entries: Sequence[Entry], done: Callable[[list[Result] | CorgiError], None]) -> None:
        """Spool batches. ``done`` is called later with the result of each, or with the disk's error."""
        self._waiting.append(_Request(entries, done))
        self.unwritten += _bytes(entries)
        self._write()

    @property
    def has_work(self) -> bool:
        return bool(self._files or self._waiting or self._unanswered)

    def advance(self) -> None:
        """Make progress. Draining comes first, because constant writes would never release the only file."""
        self._drain()
        self._write()
        self._answer()

    def _count(self, files: list[_File]) -> None:
        """Count the messages file by file, from the newest back to the one being drained."""
        if not files or files[-1].messages >= 0:
            return
        file = files.pop()

        def read(content: bytes | CorgiError) -> None:
            if file.messages < 0 and isinstance(content, bytes):
                file.messages = _messages(decode_file(self._host.options.cluster, content)[0])
            self._count(files)

        self._disk.read(file.name, self._host.scopes.bind(read))

    # -- writing -------------------------------------------------------------------------------------------------------

    def _write(self) -> None:
        if self._writing is not None or not self._waiting:
            return
        options = self._host.options
        if not self._files or self._files[-1].sealed:
            self._number += 1
            self._files.append(_File(SpoolName(self._group, self._number, options.node)))
        file = self._files[-1]
        requests: list[_Request] = []
        entries: list[Entry] = []
        size = 0
        while self._waiting and size < options.value_bytes_max and len(entries) < FILE_BATCHES_MAX:
            requests.append(self._waiting.popleft())
            entries += requests[-1].entries
            size += _bytes(requests[-1].entries)
        frame = encode_frame(options.cluster, file.size, entries)
        written = self._host.scopes.bind(partial(self._written, file, requests, len(frame)))
        self._disk.write(file.name, file.size, frame, written)
        self._writing = file

    def _written(self, file: _File, requests: list[_Request], size: int, error: CorgiError | None) -> None:
        now = self._host.clock.now()
        self._writing = None
        if error is None:  # first, because no later write may overwrite what a client was promised
            if not self.bytes:
                self._begun_at = now
            self.bytes += size
            file.size += size
        for request in requests:
            self.unwritten -= _bytes(request.entries)
            if error is not None:
                request.done(error)
                continue
            first, messages = file.batches, _messages(request.entries)
            file.batches += len(request.entries)
            file.messages += messages
            self._host.count("spool_taken_messages", messages)
            self._unanswered.append(_Unanswered(file, first, file.batches, now + HOLD_S, request.done))
        if error is None:
            file.sealed = file.size >= self._host.options.value_bytes_max or file.batches >= FILE_BATCHES_MAX
        self.advance()

    def _answer(self) -> None:
        """Reply with offsets where they are known, and with "spooled" where none are expected soon."""
        if not self._unanswered:
            return
        now = self._host.clock.now()
        untried = now - self._begun_at < HOLD_S and self._host.groups[self._group].replica.route() != 0
        patient = (untried or self.draining) and not self._host.stopping
        while self._unanswered:
            oldest = self._unanswered[0]
            known = len(oldest.file.results) >= oldest.after and not oldest.file.damaged
            if not known and patient and now < oldest.until:
                return
            self._unanswered.popleft()
            oldest.done(
                oldest.file.results[oldest.first : oldest.after] if known else [SPOOLED] * (oldest.after - oldest.first)
            )

    # -- draining ------------------------------------------------------------------------------------------------------

    def _drain(self) -> None:
        host = self._host
        if self._busy or not self._files or self._files[0] is self._writing or host.clock.now() < self._retry_at:
            return
        if self._group >= len(host.groups):
            return  # an added group that this process does not know yet
        file = self._files[0]
        file.sealed = True
        if self._left is None and file.size:
            self._disk.read(file.name, host.scopes.bind(partial(self._read, file)))
        elif self._left:
            body = encode_data(_portion(self._left, host.options.value_bytes_max))
            done = partial(self._decided, file)
            host.submit(
                self._group, CommandKind.SPOOLED, body, done, timeout_s=SUBMIT_TIMEOUT_S, fence=Unfenced.GUARDED
            )
        else:
            self._disk.delete(file.name, host.scopes.bind(self._deleted), keep=file.damaged)
        self._busy = True  # only now, and each callback clears it first, so that an exception does not leave it set

    def _read(self, file: _File, content: bytes | CorgiError) -> None:
        self._busy = False
        if isinstance(content, CorgiError):
            file.failed_reads += 1
            if file.failed_reads < READS_MAX:
                self._continue(RETRY_S)
                return
            content = b""
        content = content[: file.size]  # anything after this is left over from a failed write
        entries, unreadable = decode_file(self._host.options.cluster, content)
        unreadable += file.size - len(content)
        file.messages = _messages(entries)
        file.damaged |= bool(unreadable)
        self._left = entries
        if unreadable:
            self._host.count("spool_unreadable_bytes", unreadable)
            self._host.note("spool-unreadable", self._group, f"{unreadable} bytes of {file_name(file.name)}")
        self._continue()

    def _decided(self, file: _File, outcome: Outcome) -> None:
        """Process an outcome. If it has no batch results, as without a majority, the command is proposed again."""
        self._busy = False
        assert self._left is not None
        host = self._host
        dropped: dict[str, int] = {}
        results: list[Result] = []
        for (topic, _, batch), (error, offset) in zip(self._left, outcome.appends, strict=False):
            gone = error == errors.PARTITION_NOT_OPEN
            if gone and not host.meta.topics.deleted(topic):
                break  # it is not open yet
            messages = parse_header(batch).record_count
            if error:
                why = f"topic {topic}: {'it was deleted' if gone else errors.BY_NUMBER[error].code}"
                dropped[why] = dropped.get(why, 0) + messages
            host.count("spool_dropped_messages" if error else "spool_drained_messages", messages)
            results.append((errors.UNKNOWN_TOPIC if gone else error, offset, outcome.timestamp_ms))
        for why, messages in dropped.items():
            host.note("spool-dropped", self._group, f"{messages} messages of {why}")
        done = len(results)
        file.messages -= _messages(self._left[:done])
        file.results += results
        del self._left[:done]
        if done:
            self._drained_at = host.clock.now()
        self._continue(0.0 if done else RETRY_S)

    def _deleted(self, error: CorgiError | None) -> None:
        self._busy = False
        self.bytes -= self._files.popleft().size
        self._left = None
        if error is not None:  # after a restart it is proposed again, with no effect
            self._host.note("spool-not-deleted", self._group, error.message)
        self._continue()

    def _continue(self, after_s: float = 0.0) -> None:
        self._retry_at = self._host.clock.now() + after_s
        self.advance()


def _portion(entries: list[Entry], bytes_max: int) -> list[Entry]:
    """Return the leading entries that fit in one command."""
    size = 0
    for count, (_, _, batch) in enumerate(entries):
        size += len(batch)
        if count == COMMAND_BATCHES_MAX or (count and size > bytes_max):
            return entries[:count]
    return entries


def _bytes(entries: Sequence[Entry]) -> int:
    return sum([len(batch) for _, _, batch in entries])


def _messages(entries: Sequence[Entry]) -> int:
    return sum([parse_header(batch).record_count for _, _, batch in entries])
