"""Requests, responses and pushes of transactions and prepared messages. See the protocol reference.

Any node can handle any of them: decisions are stored in the log, and each write is conditional on the expected state.
"""

from typing import ClassVar, override

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.wire.group_bounds import METADATA_CHARS_MAX, NAME_CHARS_MAX, RANGES_MAX, SLICES_MAX
from corgi.wire.group_messages import Ranges
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import I64, TIMEOUT_MS_MAX, check_batches, check_count, check_name, check_partition, check_range
from corgi.wire.transaction_bounds import (
    BATCHES_MAX,
    CHECK_LIMIT_MAX,
    CHECK_MS_MAX,
    CHECK_MS_MIN,
    CHECKPOINTS_MAX,
    EPOCH_MAX,
    LIFE_MS_MAX,
    PARTITIONS_MAX,
    WATCHED_MAX,
)


class InitTransactions(WireRequest, frozen=True, array_like=True, gc=False):
    """Takes over a transactional name. ``client`` is a human-readable name of the client.

    Before the response, the previous producer's open transaction is aborted and it is fenced in every Paxos group.
    """

    TYPE: ClassVar[int] = 23
    name: str
    timeout_ms: int = 10_000
    client: str = ""

    @override
    def check(self) -> None:
        check_name("transactional name", self.name)
        _check_timeout(self.timeout_ms)


class InitTransactionsReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``number`` is that of the last transaction. The next one uses ``number + 1``.

    The name is forgotten after ``expiry_ms`` without use.
    """

    TYPE: ClassVar[int] = 151
    error: int
    message: str = ""
    producer_id: int = -1
    producer_epoch: int = -1
    number: int = 0
    expiry_ms: int = 0


class Checkpoint(WireMessage, frozen=True, array_like=True, gc=False):
    """A consumer group checkpoint that is committed with a transaction.

    Attributes:
        version: The expected cursor version, or -1 for any.
        reset: The checkpoint may move backwards.
        leader_epoch: The leader epoch of the last processed record, stored with the checkpoint.
        beyond: The offset may be past the log end, as Kafka allows.
    """

    group: str
    topic: TopicId
    partition: int
    slice: int
    owner_epoch: int
    member: str
    version: int
    offset: Offset
    ranges: Ranges = ()
    metadata: str = ""
    reset: bool = False
    leader_epoch: int = -1
    beyond: bool = False


class Acknowledgement(WireMessage, frozen=True, array_like=True, gc=False):
    """A message of a topic with queues that a transaction acknowledges.

    The transaction is refused with "checkpoint-moved" if the message is already settled, and with "consumer-fenced"
    unless the consumer group has been reset ``resets`` times or that is -1.
    """

    group: str
    topic: TopicId
    partition: int
    offset: Offset
    resets: int = -1


class OpenTransaction(WireRequest, frozen=True, array_like=True, gc=False):
    """Begins transaction ``number``, or adds partitions and checkpoints to it.

    After the response, these partitions accept its batches and these checkpoints are locked. The transaction is aborted
    if it is still open ``life_ms`` after it began. A ``lease_ms`` above 0 shortens that time, and
    a later request with a larger one extends it again.
    """

    TYPE: ClassVar[int] = 24
    name: str
    producer_id: int
    producer_epoch: int
    number: int
    partitions: tuple[tuple[TopicId, int], ...]
    checkpoints: tuple[Checkpoint, ...] = ()
    life_ms: int = 60_000
    timeout_ms: int = 10_000
    acknowledgements: tuple[Acknowledgement, ...] = ()
    lease_ms: int = 0

    @override
    def check(self) -> None:
        _check_producer(self)
        check_range("life_ms", self.life_ms, 1, LIFE_MS_MAX)
        check_range("lease_ms", self.lease_ms, 0, self.life_ms)
        check_count("partitions", len(self.partitions), PARTITIONS_MAX)
        for topic, partition in self.partitions:
            check_partition(topic, partition)
        _check_checkpoints(self.checkpoints)
        _check_acknowledgements(self.acknowledgements)


class OpenTransactionReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 152
    error: int
    message: str = ""


class EndTransaction(WireRequest, frozen=True, array_like=True, gc=False):
    """Commits or aborts a transaction. Idempotent; answered once the result is applied in every partition."""

    TYPE: ClassVar[int] = 25
    name: str
    producer_id: int
    producer_epoch: int
    number: int
    commit: bool
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_producer(self)


class EndTransactionReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 153
    error: int
    message: str = ""


class Prepare(WireRequest, frozen=True, array_like=True, gc=False):
    """Stores the batch in the payload for a partition, invisible until it is settled. The client chooses ``id``.

    While it is unsettled, ``producer`` receives a CheckBack every ``check_ms``, up to ``check_limit`` times.
    """

    TYPE: ClassVar[int] = 26
    id: str
    producer: str
    topic: TopicId
    partition: int
    length: int
    check_ms: int = 60_000
    check_limit: int = 15
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_name("prepared message", self.id)
        check_name("producer", self.producer)
        check_partition(self.topic, self.partition)
        check_range("check_ms", self.check_ms, CHECK_MS_MIN, CHECK_MS_MAX)
        check_range("check_limit", self.check_limit, 0, CHECK_LIMIT_MAX)
        _check_timeout(self.timeout_ms)

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([self.length], payload)


class PrepareReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 154
    error: int
    message: str = ""


class Settle(WireRequest, frozen=True, array_like=True, gc=False):
    """Commits a prepared message to its partition, or rolls it back. May be repeated for a minute."""

    TYPE: ClassVar[int] = 27
    id: str
    topic: TopicId
    partition: int
    commit: bool
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_name("prepared message", self.id)
        check_partition(self.topic, self.partition)
        _check_timeout(self.timeout_ms)


class SettleReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``offset`` is -1 if the message was rolled back, or settled by an earlier attempt."""

    TYPE: ClassVar[int] = 155
    error: int
    message: str = ""
    offset: Offset = Offset(-1)
    timestamp_ms: int = -1


class Watch(WireRequest, frozen=True, array_like=True, gc=False):
    """Sets the producers whose CheckBack pushes this connection receives, replacing any earlier list."""

    TYPE: ClassVar[int] = 28
    producers: tuple[str, ...]

    @override
    def check(self) -> None:
        check_count("producers", len(self.producers), WATCHED_MAX)
        for name in self.producers:
            check_name("producer", name)


class WatchReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 156


class ListTransactions(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists the open transactions and prepared messages, linearizably."""

    TYPE: ClassVar[int] = 29
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_timeout(self.timeout_ms)


class TransactionInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """An open transaction or prepared message. ``age_ms`` is the time since it began.

    ``state`` is "open", "committing", "aborting" or "prepared". For a prepared message, ``name`` is the producer's name
    and ``id`` is the message's id.
    """

    name: str
    state: str
    age_ms: int
    life_ms: int
    partitions: tuple[tuple[TopicId, int], ...]
    producer_id: int = -1
    producer_epoch: int = -1
    number: int = -1
    id: str = ""


class ListTransactionsReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 157
    error: int
    message: str = ""
    transactions: tuple[TransactionInfo, ...] = ()


class Atomic(WireRequest, frozen=True, array_like=True, gc=False):
    """Applies batches (topic, partition, length) and checkpoints atomically, as one command in one Paxos group.

    Batches of an idempotent producer may be resent, and checkpoints name their expected versions. If ``producer_id``
    and ``producer_epoch`` are not -1, the request is rejected when that producer has been fenced.
    """

    TYPE: ClassVar[int] = 30
    timeout_ms: int
    batches: tuple[tuple[TopicId, int, int], ...]
    checkpoints: tuple[Checkpoint, ...] = ()
    producer_id: int = -1
    producer_epoch: int = -1

    @override
    def check(self) -> None:
        _check_timeout(self.timeout_ms)
        if not self.batches and not self.checkpoints:
            raise CorgiError("invalid-argument", "an Atomic needs at least one batch or checkpoint")
        check_count("batches", len(self.batches), BATCHES_MAX)
        for topic, partition, _ in self.batches:
            check_partition(topic, partition)
        check_range("producer id", self.producer_id, -1, I64)
        check_range("producer epoch", self.producer_epoch, -1, EPOCH_MAX)
        _check_checkpoints(self.checkpoints)

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([length for _, _, length in self.batches], payload)


class AtomicReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The offset of each batch (-1 if stored by an earlier attempt), and their common timestamp."""

    TYPE: ClassVar[int] = 158
    error: int
    message: str = ""
    offsets: tuple[Offset, ...] = ()
    timestamp_ms: int = -1


class Transact(WireRequest, frozen=True, array_like=True, gc=False):
    """Runs all of transaction ``number`` in one request, across any Paxos groups.

    It holds at most one batch (topic, partition, length) per partition, plus checkpoints. The transaction is committed
    when the response arrives. The request may be resent unchanged.
    """

    TYPE: ClassVar[int] = 33
    name: str
    producer_id: int
    producer_epoch: int
    number: int
    batches: tuple[tuple[TopicId, int, int], ...]
    checkpoints: tuple[Checkpoint, ...] = ()
    life_ms: int = 60_000
    timeout_ms: int = 10_000
    acknowledgements: tuple[Acknowledgement, ...] = ()

    @override
    def check(self) -> None:
        _check_producer(self)
        check_range("life_ms", self.life_ms, 1, LIFE_MS_MAX)
        if not self.batches and not self.checkpoints:
            raise CorgiError("invalid-argument", "a transaction needs at least one batch or checkpoint")
        check_count("batches", len(self.batches), BATCHES_MAX)
        for topic, partition, _ in self.batches:
            check_partition(topic, partition)
        if len({batch[:2] for batch in self.batches}) < len(self.batches):
            raise CorgiError("invalid-argument", "a Transact may have only one batch per partition")
        _check_checkpoints(self.checkpoints)
        _check_acknowledgements(self.acknowledgements)

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([length for _, _, length in self.batches], payload)


class TransactReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The offset and timestamp of each batch (-1 if stored by an earlier attempt).

    ``aborted`` means that ``error`` aborted the transaction: none of it will be visible, and the producer must start
    over.
    """

    TYPE: ClassVar[int] = 161
    error: int
    message: str = ""
    stored: tuple[tuple[Offset, int], ...] = ()
    aborted: bool = False


class CheckBack(WireMessage, frozen=True, array_like=True, gc=False):
    """Asks a watcher of ``producer`` to settle a prepared message according to the result of its local transaction."""

    TYPE: ClassVar[int] = 245
    producer: str
    id: str
    topic: TopicId
    partition: int
    age_ms: int
    round: int


def _check_producer(message: OpenTransaction | EndTransaction | Transact) -> None:
    check_name("transactional name", message.name)
    check_range("producer id", message.producer_id, 0, I64)
    check_range("producer epoch", message.producer_epoch, 0, EPOCH_MAX)
    check_range("number", message.number, 0, I64)
    _check_timeout(message.timeout_ms)


def _check_checkpoints(checkpoints: tuple[Checkpoint, ...]) -> None:
    check_count("checkpoints", len(checkpoints), CHECKPOINTS_MAX)
    for one in checkpoints:
        check_name("group", one.group)
        check_partition(one.topic, one.partition)
        check_range("slice", one.slice, 0, SLICES_MAX - 1)
        check_range("owner epoch", one.owner_epoch, 0, I64)
        check_range("version", one.version, -1, I64)
        check_range("offset", one.offset, 0, I64)
        check_range("leader epoch", one.leader_epoch, -1, 2**31 - 1)
        if len(one.member) > NAME_CHARS_MAX or len(one.metadata) > METADATA_CHARS_MAX:
            raise CorgiError("invalid-argument", "the member id or the metadata of a checkpoint is too long")
        check_count("ranges", len(one.ranges), RANGES_MAX)
        below: int = one.offset
        for first, end in one.ranges:
            if not below < first < end <= I64:
                raise CorgiError("invalid-argument", "ranges must be sorted, disjoint and above the offset")
            below = end


def _check_acknowledgements(acknowledgements: tuple[Acknowledgement, ...]) -> None:
    check_count("acknowledgements", len(acknowledgements), CHECKPOINTS_MAX)
    for one in acknowledgements:
        check_name("group", one.group)
        check_partition(one.topic, one.partition)
        check_range("offset", one.offset, 0, I64)
        check_range("resets", one.resets, -1, I64)


def _check_timeout(timeout_ms: int) -> None:
    check_range("timeout_ms", timeout_ms, 1, TIMEOUT_MS_MAX)
