"""The data model of a history: every client operation with its times and outcome.

The model is independent of any broker. Times are seconds on one clock with an arbitrary origin. ``lines`` has the JSON
form.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, override

from corgi.lab.history.tally import Tally

OPEN: Final = "open"  # no outcome yet
OK: Final = "ok"  # acknowledged
FAILED: Final = "failed"  # definitely not stored, now or later
UNKNOWN: Final = "unknown"  # it may be stored, now or later
REFUSED: Final = "refused"  # a swap that did not find the expected state

AT_LEAST_ONCE: Final = "at_least_once"
AT_MOST_ONCE: Final = "at_most_once"
EXACTLY_ONCE: Final = "exactly_once"
HANDLING_DONE: Final = "done"
HANDLING_FAILED: Final = "failed"
HANDLING_GIVEN_UP: Final = "given-up"

NEVER = -1.0  # the time of an event that has not happened
BELOW_START = "below the log start"  # an exemption

type Value = bytes | str  # identifies a message
type Replica = int | str
type State = str | int | None  # of a register


class Violation(NamedTuple):
    """A violation: the name of the check, a description, and the time (s)."""

    name: str
    detail: str
    time: float


class Partition(NamedTuple):
    topic: str
    number: int

    @override
    def __str__(self) -> str:
        return f"{self.topic}/{self.number}"


@dataclass(slots=True)
class Send:
    """One batch of one producer for one partition, including all its retries.

    Attributes:
    - ``sequence`` counts the producer's records in the partition.
    - ``ordered``: the producer is idempotent, so order and deduplication are guaranteed.
    - ``scheduled``: when the batch was due, if it was sent on a schedule.
    - ``keys``: one for each value, or empty.
    - ``tombstones``: the values that stand for a record with a null value, which deletes its key.
    - ``young``: the batch is too new for retention, so it must exist at the end whatever the log start is.
    - ``not_before``: no client may see the batch earlier.
    """

    producer: str
    partition: Partition
    sequence: int
    values: tuple[Value, ...]
    invoked: float
    ordered: bool
    ended: float = NEVER
    status: str = OPEN
    offset: int = -1
    scheduled: float = NEVER
    keys: tuple[str, ...] = ()
    tombstones: frozenset[Value] = frozenset()
    young: bool = False
    not_before: float = NEVER

    @property
    def due(self) -> float:
        return self.scheduled if self.scheduled >= 0 else self.invoked

    @override
    def __str__(self) -> str:
        return f"{self.producer} {self.partition} #{self.sequence}+{len(self.values)} {self.status}@{self.offset}"


class Read(NamedTuple):
    """The records in one response or push to a reader that expected offsets from ``position`` on."""

    reader: str
    partition: Partition
    position: int
    records: tuple[tuple[int, Value], ...]  # offset, value
    time: float


class Bound(NamedTuple):
    """A partition's end as a node confirmed it between two times."""

    reader: str
    partition: Partition
    invoked: float
    ended: float
    end: int


class Handling(NamedTuple):
    """One attempt by a group member to handle a message, from ``started`` to ``ended`` (NEVER if unfinished).

    The ``outcome`` is done, failed (to be retried), or given up (dead-lettered as configured).
    """

    group: str
    process: str
    partition: Partition
    key: str
    offset: int
    started: float
    ended: float
    outcome: str = HANDLING_DONE


class Result(NamedTuple):
    """The results that an exactly-once consumer produced from one message, to be stored with the checkpoint."""

    group: str
    process: str
    partition: Partition
    offset: int
    values: tuple[Value, ...]
    time: float


class Transaction(NamedTuple):
    """Messages that must become visible together or not at all.

    ``decided`` is when the commit was requested, or NEVER. ``status`` is OK if it was acknowledged, and FAILED if it
    was definitely aborted.
    """

    process: str
    messages: tuple[tuple[Partition, Value], ...]
    decided: float
    status: str
    invoked: float
    ended: float

    @override
    def __str__(self) -> str:
        return f"a transaction of {self.process} with {len(self.messages)} messages ({self.status})"


class Checkpoint(NamedTuple):
    """A group's final position in a partition: everything below ``offset`` is finished, and so are ``ranges``.

    ``start`` is the offset at which the group began, and ``semantics`` its delivery guarantee.
    """

    group: str
    partition: Partition
    offset: int
    ranges: tuple[tuple[int, int], ...] = ()
    semantics: str = AT_LEAST_ONCE
    start: int = 0

    def passes(self, offset: int) -> bool:
        return offset < self.offset or any(first <= offset < end for first, end in self.ranges)

    @override
    def __str__(self) -> str:
        above = f" and {len(self.ranges)} ranges" if self.ranges else ""
        return f"the checkpoint of {self.group} in {self.partition} at {self.offset}{above}"


class Call(NamedTuple):
    """An operation on a register, where the state None means "does not exist".

    ``read`` returned ``old``. ``write`` sets ``new``. ``swap`` sets ``new`` if it finds ``old``, and is refused
    otherwise.
    """

    process: str
    register: str
    action: str
    old: State
    new: State
    status: str
    invoked: float
    ended: float

    @override
    def __str__(self) -> str:
        change = {"read": f"{self.old!r}", "write": f"{self.new!r}"}.get(self.action, f"{self.old!r} to {self.new!r}")
        span = f"{self.invoked:.3f} to " + (f"{self.ended:.3f} s" if self.ended >= 0 else "no end")
        return f"{self.process} {self.action} {change} {self.status} ({span})"


class Fault(NamedTuple):
    """A fault injected from ``began`` to ``ended``. ``gap_max_s`` limits how long it may delay a publish.

    ``skew_s`` is how far a wrong clock may move the cluster's date. None means any distance.
    """

    kind: str
    target: str
    began: float
    ended: float
    detail: str = ""
    gap_max_s: float | None = None
    skew_s: float | None = None


class Leadership(NamedTuple):
    """From ``time`` on ``node`` led ``group``."""

    group: int
    node: str
    time: float


@dataclass(frozen=True, slots=True)
class Limits:
    """Time limits in seconds. None means unlimited."""

    write_gap_s: float | None = None  # for a publish to be acknowledged
    settle_s: float | None = None  # for an operation to end after the faults have healed
    skew_s: float = 0.01  # the largest difference between clocks when no fault affects them


@dataclass(slots=True)
class History:
    """Everything that was recorded in a run.

    Attributes:
    - ``final``: the (offset, value) pairs that each replica serves at the end, in served order.
    - ``starts``: the final log start of each partition where it is not 0.
    - ``dense``: offsets have no holes. If false, only drained offsets count as skipped.
    - ``compacted``: partitions that keep only the newest record of each key, so their offsets have holes.
    - ``sparse``: partitions with holes for another reason, such as control batches.
    - ``tally``: where the checks count the cases that they excuse.
    """

    sends: list[Send] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    bounds: list[Bound] = field(default_factory=list)
    handlings: list[Handling] = field(default_factory=list)
    results: list[Result] = field(default_factory=list)
    checkpoints: list[Checkpoint] = field(default_factory=list)
    transactions: list[Transaction] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    leaderships: list[Leadership] = field(default_factory=list)
    other_operations: int = 0
    unfinished: list[str] = field(default_factory=list)  # operations that never ended, after healing
    final: dict[Partition, dict[Replica, Sequence[tuple[int, Value]]]] = field(default_factory=dict)
    starts: dict[Partition, int] = field(default_factory=dict)
    healed: float = NEVER  # when the last fault was over
    dense: bool = True
    compacted: set[Partition] = field(default_factory=set)
    sparse: set[Partition] = field(default_factory=set)
    limits: Limits = Limits()
    tally: Tally = field(default_factory=Tally, compare=False, repr=False)

    def operations(self) -> int:
        asked = len(self.transactions) + len(self.bounds) + len(self.handlings) + len(self.calls)
        return len(self.sends) + len(self.reads) + asked + self.other_operations

    def partitions(self) -> list[Partition]:
        seen = {send.partition for send in self.sends} | {read.partition for read in self.reads}
        return sorted(seen | set(self.final))

    def drained(self, partition: Partition) -> list[tuple[int, Value]]:
        """Return the records that any replica serves at the end, in offset order. ``stuck`` compares the replicas."""
        replicas = self.final.get(partition, {})
        by_offset = {offset: value for node in sorted(replicas, key=str) for offset, value in replicas[node]}
        return sorted(by_offset.items())
