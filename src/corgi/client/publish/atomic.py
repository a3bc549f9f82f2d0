"""``mq.atomic()``: messages and checkpoints that are committed together or not at all.

A block buffers what it publishes until it ends. If everything is in one Paxos group, it is sent as one command, and
otherwise as a two-phase transaction. Messages without a key or partition are placed with the others, so that one
command is enough as often as possible.

Producers are pooled, and each serves one block at a time, so sequence numbers identify retries. A producer that does
not know the outcome of a batch is discarded, or starts a new epoch if it has a transactional name.
"""

import logging
from collections.abc import Sequence
from types import TracebackType
from typing import Self

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.limits import MIB, PARTITIONS_MAX
from corgi.base.records import RecordFields, encode_batch
from corgi.client.arguments import (
    OFFSET_MAX,
    Duration,
    Headers,
    Time,
    as_bytes,
    between,
    group_name,
    header_list,
    milliseconds,
    seconds,
    topic_name,
)
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Receipt
from corgi.client.publish.call_order import after_earlier_messages
from corgi.client.publish.publishing import Key, Publisher, Value
from corgi.client.publish.timers import Timer
from corgi.client.publish.together import AT_ONCE, TimedMessage, publish_together, timing_of
from corgi.client.publish.transactions import Identity, OwnProducers, Part, PartitionKey, TwoPhases
from corgi.client.trace_context import with_current_trace
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire import transaction_messages as t
from corgi.wire.transaction_bounds import BATCHES_MAX

logger = logging.getLogger("corgi.client")
ATOMIC_BYTES_MAX = 16 * MIB  # buffered by one block
LIFE_S_MAX = 900.0
NAME_MAX = 249
_CODEC = "none"


class AtomicReceipt(msgspec.Struct, frozen=True):
    """The result of a committed block.

    Attributes:
        two_phase: Whether it spanned several Paxos groups and needed a two-phase commit.
        messages: The receipt of each message, in the order of publishing. A delayed message has the offset -1.
        timers: The timer id of each delayed message, in the same order, for `mq.timers.cancel`.
    """

    two_phase: bool
    messages: tuple[Receipt, ...]
    timers: tuple[str, ...] = ()


class _Batch:
    """The records of a block for one partition."""

    def __init__(self, route: TopicRoute, partition: int) -> None:
        self.route = route
        self.partition = partition
        self.records: list[RecordFields] = []
        self.positions: list[int] = []  # each record's position in the order of publishing

    @property
    def group(self) -> int:
        return int(self.route.groups[self.partition])

    def part(self) -> Part:
        """Encode the batch. Raises "record-too-large"."""
        batch = encode_batch(self.records, codec=_CODEC)
        if len(batch) > self.route.batch_bytes_max:
            limit = self.route.batch_bytes_max
            text = f"{len(batch)} bytes for one partition of {self.route.name!r} exceed its limit of {limit}"
            raise CorgiError("record-too-large", text)
        return Part(self.route.topic, self.partition, self.group, len(self.records), batch)


class Atomic:
    """A transaction block. It commits when the block ends without an exception, and then has a `receipt`."""

    def __init__(self, blocks: AtomicBlocks, name: str, timeout_s: float, history: str) -> None:
        self._blocks = blocks
        self._history = history
        self._name = name
        self._timeout_s = timeout_s
        self._items: list[TimedMessage] = []
        self._checkpoints: list[tuple[str, t.Checkpoint]] = []
        self._bytes = 0
        self._ended = False
        self._receipt: AtomicReceipt | None = None

    def publish(
        self,
        topic: str,
        value: Value,
        *,
        key: Key = None,
        headers: Headers | None = None,
        timestamp: Time | None = None,
        partition: int | None = None,
        delay: Duration | None = None,
        deliver_at: Time | None = None,
        timer_id: str | None = None,
        replace: bool = False,
    ) -> None:
        """Add a message to the transaction. The arguments are those of `Corgi.publish`.

        With a delayed message, all messages of the block must have one key, and their topics must be colocated. If its
        `timer_id` is pending and `replace` is not set, the block stores nothing and raises `duplicate`.

        Raises:
            CorgiError: `transaction-ended` after the block has ended, or `record-too-large` if the transaction exceeds
                16 MiB.
        """
        self._check_open()
        raw_key, raw_value = as_bytes(key, "key"), as_bytes(value, "value")
        timing = timing_of(delay, deliver_at, timer_id, replace)
        time_ms = timing.expected_ms(int(self._blocks.wall() * 1000)) if timestamp is None else milliseconds(timestamp)
        self._bytes += len(raw_key or b"") + len(raw_value or b"") + 64
        if self._bytes > ATOMIC_BYTES_MAX:
            raise CorgiError("record-too-large", f"a transaction can have at most {ATOMIC_BYTES_MAX} bytes")
        if partition is not None and (type(partition) is not int or partition < 0):
            raise CorgiError("invalid-argument", f"partition must be a non-negative integer, not {partition!r}")
        fields = with_current_trace([] if headers is None else header_list(headers)) or []
        record: RecordFields = (raw_key, raw_value, fields, time_ms)
        self._items.append(TimedMessage(topic_name(topic), partition, record, timing))

    def checkpoint(
        self,
        group: str,
        topic: str,
        partition: int,
        offset: int,
        *,
        version: int = -1,
        slice: int = 0,
        owner_epoch: int = 0,
        member: str = "",
        ranges: Sequence[tuple[int, int]] = (),
        metadata: str = "",
    ) -> None:
        """Commit a consumer group's offset with the transaction.

        Args:
            group: The consumer group.
            topic: The topic that it consumes.
            partition: The partition.
            offset: The offset of the next message to process.
            version: The cursor version that this replaces, so that a concurrent commit is detected. -1 accepts any
                version.
            slice: The slice, if the group shares partitions by key.
            owner_epoch: The owner epoch of the assignment. Leave it at 0 without group membership.
            member: The member that owns the partition. Leave it empty without group membership.
            ranges: Half-open ranges above `offset` that are already processed.
            metadata: Text to store with the offset.

        Raises:
            CorgiError: `transaction-ended` after the block has ended, or `invalid-argument`.
        """
        self._check_open()
        group_name(group)
        between(partition, "partition", 0, PARTITIONS_MAX)
        between(offset, "offset", 0, OFFSET_MAX)
        between(version, "version", -1, OFFSET_MAX)
        given: object = ranges
        if not isinstance(given, Sequence):
            raise CorgiError("invalid-argument", f"ranges must be pairs of offsets, not {ranges!r}")
        wanted = t.Checkpoint(
            group, TopicId(0), partition, slice, owner_epoch, member, version, Offset(offset), tuple(ranges), metadata
        )
        self._checkpoints.append((topic_name(topic), wanted))

    @property
    def receipt(self) -> AtomicReceipt:
        """The result of the transaction. Raises `invalid-argument` until the block has committed."""
        if self._receipt is None:
            raise CorgiError("invalid-argument", "the receipt is available only after the block has committed")
        return self._receipt

    async def __aenter__(self) -> Self:
        self._check_open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Commit, unless the block raised, in which case nothing has left the client."""
        self._ended = True
        if error is None:
            self._receipt = await self._blocks.commit(
                self._name, self._timeout_s, self._history, self._items, self._checkpoints
            )

    def _check_open(self) -> None:
        if self._ended:
            raise CorgiError("transaction-ended", "the block of this transaction has ended")


class AtomicBlocks:
    """Commits blocks. Unnamed producers come from a pool, and a named producer serves one block at a time."""

    def __init__(self, shell: Shell, publisher: Publisher) -> None:
        self.wall = shell.wall
        self._shell = shell
        self._publisher = publisher
        self._two_phases = TwoPhases(shell)
        self._idle_producers: list[Identity] = []  # idle producers for single-command transactions
        self._two_phase_producers = OwnProducers(shell)  # for two-phase transactions
        self._named: dict[str, Identity] = {}
        self._has_warned = False

    def block(self, name: str, timeout: Duration) -> Atomic:
        given: object = name
        if not isinstance(given, str) or len(name) > NAME_MAX:
            raise CorgiError(
                "invalid-argument", f"a transactional name has at most {NAME_MAX} characters, not {name!r}"
            )
        timeout_s = seconds(timeout, "timeout")
        if timeout_s > LIFE_S_MAX:
            raise CorgiError("invalid-argument", f"timeout must be at most {LIFE_S_MAX:.0f} s, not {timeout!r}")
        return Atomic(self, name, timeout_s, self._shell.core.routing.history)

    @write_call
    async def commit(
        self,
        name: str,
        timeout_s: float,
        history: str,
        items: Sequence[TimedMessage],
        checkpoints: Sequence[tuple[str, t.Checkpoint]],
    ) -> AtomicReceipt:
        """Commit a block that began in ``history``. After the error "outcome-unknown" it may have committed."""
        if not items and not checkpoints:
            return AtomicReceipt(False, ())
        if any(item.timing != AT_ONCE for item in items):
            if name or checkpoints:
                raise CorgiError("invalid-argument", "a transaction with a name or a checkpoint cannot delay a message")
            self._shell.core.routing.check_history(history)
            return _with_timers(await publish_together(self._shell, self._publisher.timers, items, timeout_s))
        moved, groups = [], set()
        for topic, one in checkpoints:
            route = await self._route(topic)
            _check_partition(route, one.partition)
            moved.append(msgspec.structs.replace(one, topic=route.topic))
            groups.add(int(route.groups[one.partition]))
        batches = await self._batches(items, groups)
        groups |= {batch.group for batch in batches}
        two_phase = len(groups) > 1 or len(batches) > BATCHES_MAX or any(one.version < 0 for one in moved)
        if not two_phase and batches and batches[0].route.info.settings.in_memory:
            self._warn_if_by_chance(batches)
        partitions = {(batch.route.name, batch.partition) for batch in batches}
        timeout_s = await after_earlier_messages(self._shell, partitions, timeout_s)
        identity = self._identity(name, groups, two_phase=two_phase)
        async with identity.lock:
            self._shell.core.routing.check_history(history)
            try:
                if two_phase:
                    receipts = await self._in_two_phases(identity, batches, moved, groups, timeout_s, len(items))
                else:
                    receipts = await self._in_one_command(identity, batches, moved, timeout_s, groups.pop(), len(items))
            except BaseException as error:
                identity.id = -1  # the outcome of its batches is unknown, so it must be initialised again
                identity.fenced = isinstance(error, CorgiError) and error.code == "transaction-fenced"
                raise
            finally:
                if not name and identity.id >= 0 and two_phase:
                    self._two_phase_producers.give_back(identity)
                elif not name and identity.id >= 0:
                    self._idle_producers.append(identity)
        return AtomicReceipt(two_phase, receipts)

    def _warn_if_by_chance(self, batches: Sequence[_Batch]) -> None:
        """Warn once of a block that fails in a cluster where its memory topics are in several Paxos groups."""
        first = batches[0]
        is_declared = all(
            one.partition == first.partition and one.route.is_colocated_with(first.route) for one in batches
        )
        if not (is_declared or self._has_warned):
            self._has_warned = True
            logger.warning(
                "a transaction on %r with durability=memory succeeds only because its partitions happen to share a "
                "Paxos group; colocate its topics and use one key", first.route.name,
            )  # fmt: skip

    # -- partitioning -------------------------------------------------------------------------------------------------

    async def _batches(self, items: Sequence[TimedMessage], groups: set[int]) -> list[_Batch]:
        """Group the items by partition. Items without a key or partition join the Paxos groups of the others."""
        batches: dict[PartitionKey, _Batch] = {}
        unplaced: list[tuple[int, TimedMessage, TopicRoute]] = []

        def put(number: int, item: TimedMessage, route: TopicRoute, partition: int) -> None:
            _check_partition(route, partition)
            if route.needs_key and item.record[0] is None:
                raise route.keyless()
            batch = batches.setdefault((route.topic, partition), _Batch(route, partition))
            batch.records.append(item.record)
            batch.positions.append(number)

        for number, item in enumerate(items):
            route = await self._route(item.topic)
            key = item.record[0]
            if item.partition is not None:
                put(number, item, route, item.partition)
            elif key is not None:
                put(number, item, route, route.keyed[key])
            else:
                unplaced.append((number, item, route))
        touched = groups | {batch.group for batch in batches.values()}
        for number, item, route in unplaced:
            fitting = [p for p, group in enumerate(route.groups) if not touched or int(group) in touched]
            choices = fitting or range(route.partitions)
            partition = choices[int(self._shell.chance() * len(choices))]
            touched.add(int(route.groups[partition]))
            put(number, item, route, partition)
        return list(batches.values())

    async def _route(self, topic: str) -> TopicRoute:
        routes = self._shell.core.routing.topics
        if topic not in routes:
            await self._publisher.topic_known(topic)
        return routes[topic]

    # -- producers ----------------------------------------------------------------------------------------------------

    def _identity(self, name: str, groups: set[int], *, two_phase: bool) -> Identity:
        if name:
            return self._named.setdefault(name, Identity(name))
        if two_phase:
            return self._two_phase_producers.take(groups)
        return self._idle_producers.pop() if self._idle_producers else Identity()

    # -- committing ---------------------------------------------------------------------------------------------------

    async def _in_one_command(
        self,
        identity: Identity,
        batches: Sequence[_Batch],
        moved: Sequence[t.Checkpoint],
        timeout_s: float,
        group: int,
        count: int,
    ) -> tuple[Receipt, ...]:
        parts = [batch.part() for batch in batches]
        await self._two_phases.begin(identity, places=[part.place for part in parts])
        encoded = [identity.stamp(part, transactional=False) for part in parts]
        message = t.Atomic(
            int(timeout_s * 1000),
            tuple((*part.place, len(body)) for part, body in zip(parts, encoded, strict=True)),
            tuple(moved),
            *((identity.id, identity.epoch) if identity.name else (-1, -1)),
        )
        reply = await ask_for(self._shell, message, t.AtomicReply, group=group, payload=encoded, timeout_s=timeout_s)
        for part in parts:
            identity.sent(part)
        return _receipts(batches, [(offset, reply.timestamp_ms) for offset in reply.offsets], count)

    async def _in_two_phases(
        self,
        identity: Identity,
        batches: Sequence[_Batch],
        moved: Sequence[t.Checkpoint],
        groups: set[int],
        timeout_s: float,
        count: int,
    ) -> tuple[Receipt, ...]:
        parts = [batch.part() for batch in batches]
        stored = await self._two_phases.carry_out(identity, parts, moved, groups, life_s=timeout_s, timeout_s=timeout_s)
        return _receipts(batches, stored, count)


def _check_partition(route: TopicRoute, partition: int) -> None:
    if not 0 <= partition < route.partitions:
        raise CorgiError(
            "unknown-partition", f"{route.name} has partitions 0 to {route.partitions - 1}, not {partition}"
        )


def _with_timers(results: Sequence[Receipt | Timer]) -> AtomicReceipt:
    receipts = [Receipt(one.topic, one.partition, -1, -1) if isinstance(one, Timer) else one for one in results]
    return AtomicReceipt(False, tuple(receipts), tuple([one.id for one in results if isinstance(one, Timer)]))


def _receipts(batches: Sequence[_Batch], stored: Sequence[tuple[int, int]], count: int) -> tuple[Receipt, ...]:
    """Return the receipts in the order of publishing. The offset is -1 if an earlier attempt stored the message."""
    found: dict[int, Receipt] = {}
    for batch, (offset, time_ms) in zip(batches, stored, strict=True):
        for index, place in enumerate(batch.positions):
            at = offset + index if offset >= 0 else -1
            found[place] = Receipt(batch.route.name, batch.partition, at, time_ms)
    return tuple(found[place] for place in range(count))
