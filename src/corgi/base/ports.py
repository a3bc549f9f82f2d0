"""Ports: the I/O interfaces that a node depends on, implemented by ``runtime`` and by the simulator.

Events reach the node as method calls, and effects leave through these ports. A port call never blocks, and never calls
back into the node before it returns.
"""

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import ClassVar, NamedTuple, Protocol, override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Position, Slot


class RecordKind(IntEnum):
    """WAL record types. The numbers are stored on disk and never change."""

    PROMISE = 1  # group, ballot: lower ballots are refused from now on
    ACCEPT = 2  # group, ballot, slot, commit, value: a vote; commit is the writer's chosen prefix
    LEARNED = 3  # group, slot, value: a chosen value copied from a peer; not a vote
    STATE = 4  # group, ballot, slot = chosen prefix, msgpack: acceptor state at the start of a segment
    NODE = 5  # msgpack: peers' incarnations and this node's recovery state; group 0xFFFF
    STORE = 6  # reserved for live batches rewritten by partition
    CLOSE = 7  # written when the log is idle, to state that everything before it is synced


NO_POSITION = Position(-1)


class LogRecord:
    """A WAL record, with the message (``release``) to send once it is durable.

    ``position`` is the start of the payload, not of the record header; the log sets it when it places the record. A
    ``lazy`` record, a vote in a memory group, counts as soon as it is written and is synced shortly after. Nobody
    waits for an ``unhurried`` record, so it may wait a little for others to share its write.
    """

    __slots__ = ("ballot", "commit", "group", "kind", "lazy", "payload", "position", "release", "slot", "unhurried")

    def __init__(
        self,
        kind: RecordKind,
        group: GroupId,
        ballot: Ballot,
        slot: Slot,
        commit: Slot,
        payload: Buffer = b"",
        release: tuple[NodeId, Message] | None = None,
        *,
        lazy: bool = False,
        unhurried: bool = False,
    ) -> None:
        self.kind = kind
        self.group = group
        self.ballot = ballot
        self.slot = slot
        self.commit = commit
        self.payload = payload
        self.release = release
        self.lazy = lazy
        self.unhurried = unhurried
        self.position = NO_POSITION

    @override
    def __repr__(self) -> str:
        return (
            f"LogRecord({self.kind.name} g{self.group} b{self.ballot >> 16}.{self.ballot & 0xFFFF}"
            f" s{self.slot} c{self.commit} {len(self.payload)}B @{self.position})"
        )


class FaultyRecord(LogRecord):
    """A record read from disk with an intact header and a corrupt payload of ``length`` bytes.

    It is never written. Unlike a missing record, it proves that the record existed.
    """

    __slots__ = ("length",)

    def __init__(self, kind: RecordKind, group: GroupId, ballot: Ballot, slot: Slot, commit: Slot, length: int) -> None:
        super().__init__(kind, group, ballot, slot, commit)
        self.length = length

    @override
    def __repr__(self) -> str:
        return f"Faulty{super().__repr__()}"


class Hole(NamedTuple):
    """An unreadable range [``start``, ``end``) of a log segment, which may have contained records.

    ``what`` is the reason. ``lazy`` means that the range was not yet synced when later data was written, so it
    contained only lazy records.
    """

    segment: int
    start: int
    end: int
    what: str
    lazy: bool = False


class Message(Protocol):
    """A message between nodes: a msgspec struct with its own frame type."""

    TYPE: ClassVar[int]


class Clock(Protocol):
    def now(self) -> float:
        """Return monotonic seconds. Only differences are meaningful."""
        ...

    def wall_ms(self) -> int:
        """Return this node's wall clock time, in ms since the Unix epoch."""
        ...


class Random(Protocol):
    def random(self) -> float:
        """Return a uniform random number in [0, 1)."""
        ...

    def getrandbits(self, bits: int) -> int: ...


class Wal(Protocol):
    """The node's write-ahead log.

    Durable records are reported to ``Node.log_synced`` in the order of ``append``. Lazy records may instead be reported
    to ``Node.log_written`` as soon as they are written.
    """

    def append(self, record: LogRecord) -> None:
        """Queue a record. All queued records are written and synced together."""
        ...

    def read(self, position: Position, length: int, done: Callable[[bytes | CorgiError], None]) -> None:
        """Read ``length`` payload bytes at ``position`` without blocking. ``done`` later receives them or an error."""
        ...

    def read_cached(self, position: Position, length: int) -> Buffer | None:
        """Return the bytes now if that needs no disk access, else None."""
        ...

    def read_many(
        self, places: Sequence[tuple[Position, int]], done: Callable[[list[bytes | CorgiError]], None]
    ) -> None:
        """Read several (position, length) ranges, much more cheaply than with ``read``. ``done`` is called once."""
        ...

    def read_disk(self, position: Position, length: int, done: Callable[[bytes | CorgiError], None]) -> None:
        """Read any range of the log like ``read``, bypassing the page cache where the platform allows it."""
        ...

    def repair(self, position: Position, payload: bytes, done: Callable[[CorgiError | None], None]) -> None:
        """Rewrite the payload of a durable record in place, off the event loop, then call ``done``.

        Fails with "record-damaged", writing nothing, unless the record header is intact and ``payload`` matches its
        length and checksum.
        """
        ...

    def unsynced_age(self) -> float:
        """Return how many seconds the oldest unsynced record has waited, or 0.0 if there is none."""
        ...

    def sync_totals(self) -> tuple[int, float]:
        """Return the number of syncs since the start, and their total duration in seconds."""
        ...

    @property
    def segment_bytes(self) -> int: ...

    @property
    def unused_bytes(self) -> int:
        """Free bytes in the existing segments, after subtracting the queued records."""
        ...

    @property
    def segment(self) -> int:
        """The last segment with durable data. Records not yet placed go into it or a later one."""
        ...

    @property
    def synced_position(self) -> Position:
        """The position below which everything is durable."""
        ...

    def segments(self) -> Sequence[int]:
        """Return the numbers of the existing segments, in ascending order."""
        ...

    def free(self, segments: Sequence[int]) -> None:
        """Release segments whose contents are no longer needed."""
        ...

    def end_segment(self) -> None:
        """Continue in the next segment, if that exists, so that the current one can be freed."""
        ...


class SnapshotName(NamedTuple):
    """Identifies a snapshot of a group's state at ``slot``. The rest of its log starts in ``first_segment``."""

    group: GroupId
    slot: Slot
    first_segment: int


Stored = Callable[[CorgiError | None], None]


class Snapshots(Protocol):
    """The node's snapshot store. One call may be pending at a time, and ``done`` always runs after it returns."""

    def write(self, name: SnapshotName, chunks: Sequence[Buffer], done: Stored) -> None:
        """Append to an uncommitted snapshot. The first write creates it."""
        ...

    def commit(self, name: SnapshotName, done: Stored) -> None:
        """Make the snapshot durable under its name. Older snapshots of the group may then be deleted."""
        ...

    def discard(self, name: SnapshotName) -> None:
        """Delete an uncommitted snapshot."""
        ...

    def anchor(self, name: SnapshotName, first_segment: int, done: Stored) -> None:
        """Durably rename the snapshot to record that it needs no segment before ``first_segment``."""
        ...

    def read(self, name: SnapshotName, offset: int, length: int, done: Callable[[bytes | CorgiError], None]) -> None:
        """Read from a committed snapshot. The result is shorter at the end of the file."""
        ...


class SpoolName(NamedTuple):
    """Identifies a file of batches that ``node`` spooled for a group. Files are drained in order of ``number``."""

    group: GroupId
    number: int
    node: NodeId


class SpoolFiles(Protocol):
    """The node's spool files. ``done`` is always called later, once the operation is durable."""

    def write(self, name: SpoolName, offset: int, data: bytes, done: Stored) -> None:
        """Append at ``offset``, the end of the durable data. Offset 0 creates the file."""
        ...

    def read(self, name: SpoolName, done: Callable[[bytes | CorgiError], None]) -> None: ...

    def delete(self, name: SpoolName, done: Stored, *, keep: bool) -> None:
        """Remove a file from the spool if it exists. With ``keep``, set it aside for the operator to inspect."""
        ...


class DerivedFiles(Protocol):
    """Files that a node can rebuild from its log: key index runs and queue files.

    They are never synced, so any part of them may be lost or damaged, and readers verify checksums. Appends and deletes
    take effect in the order of the calls. Every ``done`` is called later, never before the call returns.
    """

    def sizes(self) -> dict[str, int]:
        """Return the size of every file, by name."""
        ...

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Return these bytes at once, or fewer if they cannot be read.

        This is the only port call that may wait for the disk, as a page fault in a mapped file would. If the disk does
        not respond within a second, it raises TimeoutError, and does so without waiting until the disk has responded.
        It also raises that if the file is not open and no file descriptor is free.
        """
        ...

    def fetch(self, name: str, offset: int, length: int, done: Callable[[bytes], None]) -> None:
        """Like ``read``, without blocking the event loop."""
        ...

    def append(self, name: str, data: bytes, done: Stored) -> None:
        """Add bytes to a file, creating it if necessary. After an error, the file must be deleted."""
        ...

    def delete(self, name: str) -> None: ...

    def warm_up(self) -> None:
        """Load the libraries that the key index needs, off the event loop."""
        ...


class Network(Protocol):
    """Links to the other nodes. Each link preserves order. Messages to a disconnected peer are dropped."""

    def send(self, peer: NodeId, message: Message, payload: Buffer = b"") -> None: ...

    def beat(self, peer: NodeId, message: Message) -> None:
        """Send on the heartbeat connection."""
        ...

    def bytes_queued(self, peer: NodeId) -> int:
        """Return the bytes that were given to the current data connection, or 0 if there is none."""
        ...

    def bytes_received(self, peer: NodeId) -> int:
        """Return the bytes that have arrived on the current data connection, or 0 if there is none."""
        ...

    def is_reading(self, peer: NodeId) -> bool:
        """Return whether there is a data connection, and its input is read as it arrives."""
        ...

    def reconnect(self, peer: NodeId) -> None:
        """Close the data connection, so that a new one replaces it. The events follow later."""
        ...


class ClientSession(Protocol):
    """The broker's view of one client connection.

    ``reply`` and ``push`` only queue data. The runtime writes it once per event loop iteration.
    """

    closed: bool

    def reply(self, correlation: int, response: Message, payload: Sequence[Buffer] = ()) -> None: ...

    def push(self, message: Message, payload: Sequence[Buffer]) -> None: ...

    def buffered(self) -> int:
        """Return the number of bytes queued for this client that the kernel has not yet accepted."""
        ...

    def fail(self, error: CorgiError) -> None:
        """Send the error to the client and close the connection."""
        ...
