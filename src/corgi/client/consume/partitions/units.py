"""The state of the partitions, and slices of partitions, that are assigned to a consumer of plain topics."""

from collections import deque
from collections.abc import Sequence
from enum import Enum
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from corgi.base.jobs.trace_records import FailedAttempt
from corgi.client.consume.delivered import DETACHED, Delivered, Detached, Settler, not_delivered
from corgi.client.consume.result_batches import Result
from corgi.client.core.attempt_counts import AttemptCounts
from corgi.client.core.lanes import Lanes
from corgi.client.core.parked_keys import Checkpoint, ParkedKeys
from corgi.client.core.parked_table import NO_TABLE
from corgi.client.core.progress import Progress, Range
from corgi.client.core.unit_notes import NO_NOTES, PREFIX, UnitNotes, decode_notes, named_table
from corgi.client.publish.transactions import Part
from corgi.wire.group_messages import Assigned, CommitEntry, CursorInfo, Unit

if TYPE_CHECKING:

    class UnitMessage(Delivered[Any]):
        """A message whose holder is its unit. Applications receive these, so at run time it is no class of its own."""

        held: AssignedUnit = ...  # type: ignore[assignment]

else:
    UnitMessage = Delivered


class UnitSettler(Settler, Protocol):
    """The settler of messages that an application iterates over in a consumer group."""

    def finished(self, unit: AssignedUnit) -> None:
        """Note that messages of the unit were acknowledged."""
        ...

    @property
    def at_most_once(self) -> bool:
        """Whether offsets are committed before their messages are delivered."""
        ...


class Finished(NamedTuple):
    """A message whose results wait for the next commit."""

    offset: int
    results: tuple[Result, ...]
    failure: FailedAttempt | None = None  # for traces: it was moved to the dead-letter or retry topic


class InFlightCommit(NamedTuple):
    """A commit that is resent unchanged until its outcome is known."""

    entry: CommitEntry
    parts: tuple[Part, ...]  # the results
    two_phase: bool  # some results are in another Paxos group than the unit
    handed: list[UnitMessage]  # at most once: the messages to deliver after this commit
    finished: Sequence[Finished] = ()  # the messages whose results it has
    page: bytes = b""  # a page that the checkpoint names, and that must be stored first


class UnitState(Enum):
    STARTING = "starting"  # the start offset is not known yet
    ACTIVE = "active"
    DRAINING = "draining"  # being handed over or rewound: started messages finish, and no others start
    GONE = "gone"


class AssignedUnit:
    """A partition, or a slice of one, that is assigned to this consumer.

    Attributes:
        is_added: The coordinator has reported that the partition was added after the consumer group started.
        running: Number of messages that the application has received and not settled.
        ready: Messages that the runner may start, in order.
        batched: The offsets of messages that have started in a batch, and are still queued in their lanes.
        finished: Messages whose results wait for the next commit.
        handed: At most once, the messages that wait for the next commit before they are delivered.
        failing: The messages that hold their lanes during retries. The runner lists only those that it may park.
        metadata: The text that is stored with the checkpoint, without the notes.
        notes: The notes of the last commit, or those that the unit started with.
        table: The parked keys of those notes, if they are in the cursor's pages.
        unread_table: The end and the pages of that table, until they have been read.
    """

    __slots__ = (
        "batched", "committed", "counts", "failing", "finished", "full", "handed", "has_copies",
        "head_offsets", "in_flight", "is_added", "keeper", "lanes", "metadata", "notes",
        "owner_epoch", "parked", "partition", "progress", "ready", "reset", "retry_at", "running", "sending", "slice",
        "start", "state", "table", "topic", "topic_id", "unread_table", "version",
    )  # fmt: skip

    def __init__(
        self, settler: UnitSettler | None, topic: str, key: Unit, owner_epoch: int, version: int, metadata: str
    ) -> None:
        """``settler`` is None if the application never sees these messages, but only copies of them."""
        self.keeper: UnitSettler = settler or DETACHED
        self.topic = topic
        self.topic_id, self.partition, self.slice = key
        self.is_added = False
        self.owner_epoch = owner_epoch
        self.version = version
        self.metadata = metadata
        self.notes = NO_NOTES
        self.table = NO_TABLE
        self.unread_table: tuple[int, list[str]] | None = None
        self.counts = AttemptCounts()
        self.parked = ParkedKeys()
        self.failing: dict[int, UnitMessage] = {}
        self.head_offsets: dict[bytes | None, int] = {}  # of the failing messages by key, for an iterator
        self.state = UnitState.STARTING
        self.progress = Progress(0)
        self.committed: Checkpoint | None = None
        self.reset = False  # the next commit may move the offset back
        self.start = 0
        self.running = 0
        self.full = False  # backpressure: do not read from this unit
        self.lanes: Lanes[UnitMessage] = Lanes()
        self.ready: deque[UnitMessage] = deque()
        self.batched: set[int] = set()
        self.finished: list[Finished] = []
        self.handed: list[UnitMessage] = []
        self.has_copies = False  # uncommitted results include a dead letter or a retry record
        self.in_flight: InFlightCommit | None = None
        self.sending = False  # the commit in flight has no response yet
        self.retry_at = 0.0

    @property
    def key(self) -> Unit:
        return self.topic_id, self.partition, self.slice

    def may_begin(self) -> bool:
        """Return whether messages of this unit may be started."""
        return self.state is UnitState.ACTIVE

    def take_cursor(self, cursor: Assigned | CursorInfo) -> None:
        """Record the cursor that the unit starts from. It keeps its notes of that version, which are not shortened."""
        if self.notes is NO_NOTES or self.version != cursor.version:
            self.notes = decode_notes(cursor.metadata, (cursor.offset, cursor.ranges))
            end, names = named_table(cursor.metadata)
            self.table = NO_TABLE
            self.unread_table = (end, names) if names and self.notes is not NO_NOTES else None
        self.version = cursor.version
        self.metadata = cursor.metadata.partition(PREFIX)[0]

    def begin(
        self, offset: int, ranges: tuple[Range, ...] = (), notes: UnitNotes = NO_NOTES, suspects_end: int = 0
    ) -> None:
        """Start consuming at a checkpoint. Messages below ``suspects_end`` may have killed the previous owner."""
        self.start, self.progress = offset, Progress(offset, ranges)
        self.counts, self.parked = notes.attempt_counts(suspects_end), notes.parked_keys()
        self.state = UnitState.ACTIVE

    def end(self) -> None:
        """Mark the unit as gone and drop its references to messages and to the consumer.

        The garbage collector does not traverse messages, so it could not free a cycle that runs through one.
        """
        self.state = UnitState.GONE
        self.keeper = Detached(at_most_once=self.keeper.at_most_once)
        self.lanes = Lanes()
        self.failing.clear()
        self.finished.clear()
        self.handed.clear()
        self.progress.open.clear()


def is_held(message: UnitMessage) -> bool:
    """Return whether a message of a partition is unsettled and still belongs to this consumer."""
    return message.offset in message.held.progress.open


def check_held(message: UnitMessage) -> AssignedUnit:
    """Return the unit of an unsettled message. Raises "not-delivered"."""
    if not is_held(message):
        raise not_delivered(message)
    return message.held
