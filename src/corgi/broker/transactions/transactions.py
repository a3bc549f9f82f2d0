"""Transaction requests: initialising producers, opening and ending transactions, and single-command transactions.

Every request is idempotent. It reads the record as this node knows it, writes the change, and starts again if another
write came first. An apparent client error is reported only after a barrier, because this node may be stale. Epochs
distinguish producers, and numbers distinguish the transactions of one producer.

Kafka's protocol has no transaction numbers. Its requests mean the open transaction, the next one, or the last one, and
the record says which that is, so any node can serve them. A write names the record that it replaces, and a reply based
on the record alone is sent only after a barrier. ``epochs`` protects newer Kafka clients from delayed requests.
"""

from collections.abc import Callable, Container, Iterable
from contextlib import nullcontext

import msgspec

from corgi.base.batches.batch import check_batch
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import BY_NUMBER, OK, Code, CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, TopicId
from corgi.base.limits import COMMAND_BYTES_MAX
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.doubts import after_write
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future, all_done
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.new_producers import NewProducers
from corgi.broker.service.producer_names import ProducerNameLog
from corgi.broker.service.replies import answer
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.validation import check_capacity, check_writable, is_resend
from corgi.broker.service.waits import write
from corgi.broker.transactions import rules
from corgi.broker.transactions.attempts import Attempts
from corgi.broker.transactions.decisions import Decisions
from corgi.broker.transactions.fencing import Fencing, Producer
from corgi.broker.transactions.queries import Unfinished
from corgi.broker.transactions.record_checks import Request, check_outcome, mismatch_of, number_of, still_owns_name
from corgi.broker.transactions.record_format import Phase, TransactionState
from corgi.broker.transactions.records import unless_overtaken
from corgi.core.state.atomic.transaction_rules import (
    EPOCH_MAX,
    Acknowledgement,
    StagedCheckpoint,
    encode_transaction_open,
)
from corgi.core.state.commands import CursorGuard, guard_cursor_at, guard_producer_at
from corgi.core.state.consumers.cursors import CheckpointRecord, CursorKey, encode_checkpoint
from corgi.core.state.metadata.cluster_settings import transactional_id_expiry_ms
from corgi.core.state.outcomes import Outcome
from corgi.wire import transaction_messages as t

LIFE_MS = 60_000  # the default transaction timeout
IN_MEMORY = "a transaction cannot include topics with durability memory: a power loss could lose a part of it"
_replace = msgspec.structs.replace


class Transactions:
    """Serves all transaction requests except those for prepared messages."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        decisions: Decisions,
        fencing: Fencing,
        producers: NewProducers,
        names: ProducerNameLog,
        disk_full: Callable[[], Container[GroupId]],
    ) -> None:
        self.disk_full = disk_full  # returns the Paxos groups that refuse new messages
        self._host = host
        self._router = router
        self._decisions = decisions
        self.fencing = fencing
        self._producers = producers
        self._names = names

    # -- init ---------------------------------------------------------------------------------------------------------

    @handles(t.InitTransactions, permission=rules.may_use_name)
    async def init(self, client: ClientSession, message: t.InitTransactions) -> t.InitTransactionsReply:
        record = await self.init_producer(message.name, message.client, message.timeout_ms)
        expiry_ms = transactional_id_expiry_ms(self._host.meta.nodes.view.settings)
        return t.InitTransactionsReply(OK, "", record.producer_id, record.epoch, record.number, expiry_ms)

    async def init_producer(
        self, name: str, client: str, timeout_ms: int, *, life_ms: int = 0, mine: tuple[int, int] | None = None
    ) -> TransactionState:
        """Initialise a producer under the transactional ``name``, and return its record.

        ``client`` is its name in traces, and ``life_ms`` the default timeout of its transactions. ``mine`` is the
        producer ID and epoch to continue from. Raises "transaction-fenced" if another has taken the name since.
        """
        decisions = self._decisions
        attempts = Attempts(self._host, decisions, name, timeout_ms)
        while True:
            record = await attempts.read()
            if mine is not None and not still_owns_name(record, mine):
                fenced = CorgiError("transaction-fenced", f"another producer has taken the name {name!r}")
                await attempts.refuse_or_refresh(fenced)
            elif record is not None and record.state == Phase.OPEN:
                aborted = _replace(record, state=Phase.ABORT, epoch=min(record.epoch + 1, EPOCH_MAX))
                aborted = _replace(aborted, resumed_by=mine)
                await unless_overtaken(decisions.write(name, record, aborted, attempts.remaining_s))
            elif record is not None and record.state != Phase.DONE:
                await unless_overtaken(decisions.finish(name, attempts.remaining_s))
            elif record is not None and mine and record.resumed_by == mine and record.epoch < EPOCH_MAX:
                if attempts.current:  # the record is written, but an earlier attempt may have failed before the fence
                    if record.number:  # a name's first record has no predecessor, whichever ID the client has named
                        await self.fencing.fence(_fence_of(mine, record), attempts.remaining_s)
                    self._names.note(record.producer_id, record.epoch, client)
                    return record
                await attempts.refresh()
            elif not self._producers.ready:
                await self._producers.prepare()
            else:
                successor, fence = self._next_epoch(record, life_ms)
                successor = _replace(successor, resumed_by=mine)
                if await unless_overtaken(decisions.write(name, record, successor, attempts.remaining_s)):
                    if fence is not None:
                        await self.fencing.fence(fence, attempts.remaining_s)
                    self._names.note(successor.producer_id, successor.epoch, client)
                    return successor

    def _next_epoch(
        self, record: TransactionState | None, life_ms: int
    ) -> tuple[TransactionState, TransactionState | None]:
        """Return the record of the next epoch or of a new producer ID, and the one that fences its predecessor."""
        if record is None:
            return TransactionState(self.new_id(), 0, 0, life_ms=life_ms), None
        record = _replace(record, number=record.number + 1)
        if record.epoch >= EPOCH_MAX - 1:
            successor = TransactionState(self.new_id(), 0, record.number, life_ms=life_ms)
            return successor, _replace(record, epoch=EPOCH_MAX)
        successor = _replace(record, epoch=record.epoch + 1, timed_out=False, life_ms=life_ms, ended_by=None)
        return successor, successor

    def new_id(self) -> int:
        """Return an unused producer ID. The source of IDs must be ready."""
        number = self._producers.next()
        if number is None:
            raise CorgiError("overloaded", "no producer IDs are left for this millisecond")
        return number

    # -- open ---------------------------------------------------------------------------------------------------------

    @handles(t.OpenTransaction, permission=rules.may_transact, messaging=True)
    async def open(self, client: ClientSession, message: t.OpenTransaction) -> t.OpenTransactionReply:
        has_input = message.checkpoints or message.acknowledgements
        groups = (self._router.to_write(*place).group for place in message.partitions)
        if not has_input and any(group in self.disk_full() for group in groups):
            raise CorgiError("disk-full")  # its batches would pass as results
        await self.begin(message)
        return t.OpenTransactionReply(OK, "")

    async def begin(self, message: t.OpenTransaction) -> None:
        """Open a transaction, or add partitions to it.

        ``message.number`` may be OPEN_OR_NEXT or OPEN_ONE. A ``life_ms`` of 0 means the producer's default.
        """
        attempts = Attempts(self._host, self._decisions, message.name, message.timeout_ms)
        while True:
            number = await self._open_in_record(message, attempts)
            try:
                await self._open_in_groups(_replace(message, number=number), attempts.remaining_s)
            except CorgiError as error:
                if error.code != "transaction-ended" or message.number >= 0:
                    raise
                await attempts.refuse_or_refresh(error)  # a different transaction may be open
            else:
                return

    async def _open_in_record(self, message: t.OpenTransaction, attempts: Attempts) -> int:
        """Have the record say that the transaction is open in its Paxos groups, and return its number."""
        name = message.name
        decisions = self._decisions
        while True:
            record = await self.record_for(message, attempts)
            groups = {self._router.to_write(topic, partition).group for topic, partition in _touched(message)}
            if any(map(self._host.options.is_memory, groups)):
                raise CorgiError("invalid-argument", IN_MEMORY)
            number = number_of(record, message)
            if record.number == number and record.state != Phase.OPEN:
                code: Code = "transaction-aborted" if record.timed_out else "transaction-ended"
                ended = CorgiError(code, f"transaction {number} of {name!r} has ended")
                if message.number >= 0:
                    raise ended
                await attempts.refuse_or_refresh(ended)
                continue
            if record.number == number:
                opened = _replace(record, life_ms=max(record.life_ms, message.lease_ms))
            elif record.state == Phase.OPEN:
                raise CorgiError("transaction-in-progress", f"transaction {record.number} has not ended")
            elif record.state == Phase.DONE or decisions.markers_applied(name, record):
                opened = self._next_transaction(record, number, message)
            else:
                await unless_overtaken(decisions.write_markers(name, attempts.remaining_s))
                continue
            opened = _joined(opened, groups, message.partitions)
            if opened == record or await unless_overtaken(decisions.write(name, record, opened, attempts.remaining_s)):
                return number

    def _next_transaction(self, record: TransactionState, number: int, message: t.OpenTransaction) -> TransactionState:
        now_ms = self._host.wall_ms()
        life_ms = message.lease_ms or message.life_ms or record.life_ms or LIFE_MS
        return TransactionState(
            record.producer_id, record.epoch, number, Phase.OPEN, life_ms=life_ms, started_ms=now_ms
        )

    def _open_in_groups(self, message: t.OpenTransaction, remaining_s: float) -> Future[None]:
        """Open the transaction in its Paxos groups. The record must already list them."""
        partitions: dict[GroupId, list[tuple[TopicId, int]]] = {}
        for topic, partition in message.partitions:
            partitions.setdefault(self._router.to_write(topic, partition).group, []).append((topic, partition))
        checkpoints = checkpoints_by_group(self._router, message.checkpoints)
        acknowledgements = acknowledgements_by_group(self._router, message.acknowledgements)
        openings = []
        for group in sorted(partitions.keys() | checkpoints.keys() | acknowledgements.keys()):
            body = encode_transaction_open(
                message.producer_id,
                message.producer_epoch,
                message.number,
                partitions.get(group, []),
                checkpoints.get(group, []),
                acknowledgements.get(group, []),
            )
            kind = CommandKind.TRANSACTION_OPEN
            openings.append(write(self._host, group, kind, body, timeout_s=remaining_s, fence=Unfenced.REQUEST))
        return all_done(openings)

    # -- end ----------------------------------------------------------------------------------------------------------

    @handles(t.EndTransaction, permission=rules.may_use_name, messaging=True)
    async def end(self, client: ClientSession, message: t.EndTransaction) -> t.EndTransactionReply:
        await self.decide(message)
        return t.EndTransactionReply(OK, "")

    async def decide(self, message: t.EndTransaction) -> None:
        """Commit or abort, and wait for the markers. ``message.number`` may be LAST_ONE."""
        name = message.name
        decisions = self._decisions
        attempts = Attempts(self._host, decisions, name, message.timeout_ms)
        while True:
            record = await self.record_for(message, attempts)
            number = number_of(record, message)
            if message.number < 0 and record.state != Phase.OPEN and not attempts.current:  # another may be open by now
                await attempts.refresh()
            elif record.number < number:  # it was never opened, or this node is stale
                if record.state != Phase.DONE:
                    raise CorgiError("transaction-in-progress", f"transaction {record.number} has not ended")
                if attempts.current:
                    return
                await attempts.refresh()
            elif record.state == Phase.OPEN:
                decided = _replace(record, state=Phase.COMMIT if message.commit else Phase.ABORT)
                await unless_overtaken(decisions.write(name, record, decided, attempts.remaining_s))
            else:
                marked = record.state == Phase.DONE or decisions.markers_applied(name, record)
                if marked or record.state != Phase.STAGED:  # until then, a staged transaction may go either way
                    check_outcome(record, commit=message.commit)
                if marked:
                    return
                with after_write() if message.commit else nullcontext():
                    await unless_overtaken(decisions.write_markers(name, attempts.remaining_s))

    async def record_for(self, message: Request, attempts: Attempts) -> TransactionState:
        """Begin an attempt, and return the record if the request's producer and number are current.

        Raises:
            CorgiError: For example "transaction-fenced", "transaction-aborted" or "transaction-ended".
        """
        while True:
            record = await attempts.read()
            mismatch = mismatch_of(record, message)
            if mismatch is None:
                assert record is not None
                return record
            await attempts.refuse_or_refresh(mismatch)

    # -- one command --------------------------------------------------------------------------------------------------

    @handles(t.Atomic, permission=rules.may_transact, messaging=True)
    def atomic(self, client: ClientSession, correlation: int, message: t.Atomic, payload: memoryview) -> None:
        """Commit a transaction in one Paxos group as one command. If this raises CorgiError, nothing was written."""
        remaining_s = timeout_s(message.timeout_ms)
        groups: dict[GroupId, None] = {}
        appends: list[tuple[TopicId, int, memoryview | bytes]] = []
        position = 0
        inputs = {checkpoint.topic for checkpoint in message.checkpoints}
        for topic, partition, length in message.batches:
            batch = payload[position : position + length]
            position += length
            if check_batch(batch).attributes & ~7:
                raise CorgiError("invalid-argument", "an atomic batch must not be transactional")
            place = self._router.to_publish(topic, partition)
            check_writable(place, batch)
            is_limited = place.check_size is not None and topic not in inputs
            if is_limited and not is_resend(self._host.groups[place.group], topic, partition, batch):
                check_capacity(place, batch)
            groups[place.group] = None
            appends.append((topic, partition, batch))
        guards = []
        if message.producer_id >= 0:
            guards.append(guard_producer_at(message.producer_id, max(message.producer_epoch, 0)))
        for checkpoint in message.checkpoints:
            group = self._router.to_write(checkpoint.topic, checkpoint.partition).group
            groups[group] = None
            guards.append(_cursor_guard(checkpoint))
            appends.append((CHECKPOINTS, int(group), self._checkpoint(checkpoint)))
        if len(groups) != 1:
            raise CorgiError("invalid-argument", "the request spans several Paxos groups: use a transaction")
        # A command is atomic only if it has a guard, so one that always passes is added.
        body = encode_data(appends, guards or [guard_producer_at(0, 0)])
        if len(body) > COMMAND_BYTES_MAX:
            text = f"the transaction has {len(body)} bytes, and the limit is {COMMAND_BYTES_MAX}"
            raise CorgiError("record-too-large", text)
        [group] = groups
        producer = (message.producer_id, max(message.producer_epoch, 0))

        def applied(outcome: Outcome) -> None:
            if not client.closed:
                client.reply(correlation, _atomic_reply(message, outcome))

        if message.producer_id < 0 or self.fencing.covers(producer, groups):  # a hot path, without a coroutine
            self._host.submit(group, CommandKind.DATA, body, applied, timeout_s=remaining_s, fence=Unfenced.REQUEST)
        else:
            reply = self._admit_and_write(message, producer, group, body)
            self._host.driver.spawn(answer(client, correlation, reply, t.AtomicReply))

    async def _admit_and_write(
        self, message: t.Atomic, producer: Producer, group: GroupId, body: bytes
    ) -> t.AtomicReply:
        remaining_s = timeout_s(message.timeout_ms)
        await self.fencing.admit(producer, group, remaining_s)
        outcome = await write(self._host, group, CommandKind.DATA, body, timeout_s=remaining_s, fence=Unfenced.REQUEST)
        return _atomic_reply(message, outcome)

    def _checkpoint(self, checkpoint: t.Checkpoint) -> bytes:
        if checkpoint.version < 0:
            raise CorgiError("invalid-argument", "a checkpoint with results must name the version that it replaces")
        key = CursorKey(checkpoint.group, checkpoint.topic, checkpoint.partition, checkpoint.slice)
        record = CheckpointRecord(
            checkpoint.owner_epoch,
            checkpoint.member,
            checkpoint.offset,
            checkpoint.ranges,
            checkpoint.metadata,
            checkpoint.reset,
            checkpoint.leader_epoch,
        )
        return encode_checkpoint(key, record, self._host.wall_ms())

    # -- listing ------------------------------------------------------------------------------------------------------

    def infos(self, unfinished: Iterable[Unfinished]) -> Iterable[t.TransactionInfo]:
        """Describe the transactions among ``unfinished``, except those whose markers are known to be applied."""
        now_ms = self._host.wall_ms()
        for entry in unfinished:
            record = entry.decided
            if record is None or self._decisions.markers_applied(entry.name, record):
                continue
            yield t.TransactionInfo(
                entry.name,
                record.state.shown,
                max(0, now_ms - record.started_ms),
                record.life_ms,
                record.partitions,
                record.producer_id,
                record.epoch,
                record.number,
            )


def checkpoints_by_group(
    router: PartitionRouter, checkpoints: Iterable[t.Checkpoint]
) -> dict[GroupId, list[StagedCheckpoint]]:
    """Sort a request's checkpoints by the Paxos groups of their partitions."""
    by_group: dict[GroupId, list[StagedCheckpoint]] = {}
    for checkpoint in checkpoints:
        group = router.to_write(checkpoint.topic, checkpoint.partition).group
        by_group.setdefault(group, []).append(StagedCheckpoint(*msgspec.structs.astuple(checkpoint)))
    return by_group


def acknowledgements_by_group(
    router: PartitionRouter, acknowledgements: Iterable[t.Acknowledgement]
) -> dict[GroupId, list[Acknowledgement]]:
    """Like ``checkpoints_by_group``. Raises CorgiError if a Paxos group would ignore them."""
    by_group: dict[GroupId, list[Acknowledgement]] = {}
    for acknowledgement in acknowledgements:
        group = router.to_write(acknowledgement.topic, acknowledgement.partition).group
        by_group.setdefault(group, []).append(Acknowledgement(*msgspec.structs.astuple(acknowledgement)))
    return by_group


def _fence_of(predecessor: Producer, record: TransactionState) -> TransactionState:
    """Return the record whose marker fences ``predecessor``, which may have had another producer ID."""
    producer_id, _ = predecessor
    if producer_id == record.producer_id:
        return record
    return _replace(record, producer_id=producer_id, epoch=EPOCH_MAX)


def _atomic_reply(message: t.Atomic, outcome: Outcome) -> t.AtomicReply:
    if outcome.error:
        return t.AtomicReply(outcome.error, outcome.detail or BY_NUMBER[outcome.error].meaning)
    offsets = tuple([result.base_offset for result in outcome.appends[: len(message.batches)]])
    return t.AtomicReply(OK, "", offsets, outcome.timestamp_ms)


def _touched(message: t.OpenTransaction) -> list[tuple[TopicId, int]]:
    checkpoints = [(one.topic, one.partition) for one in message.checkpoints]
    acknowledgements = [(one.topic, one.partition) for one in message.acknowledgements]
    return [*message.partitions, *checkpoints, *acknowledgements]


def _joined(
    record: TransactionState, groups: set[GroupId], partitions: Iterable[tuple[TopicId, int]]
) -> TransactionState:
    """Return the record with these groups and partitions added."""
    return _replace(
        record,
        groups=tuple(dict.fromkeys((*record.groups, *sorted(groups)))),
        partitions=tuple(dict.fromkeys((*record.partitions, *partitions))),
    )


def _cursor_guard(checkpoint: t.Checkpoint) -> tuple[int, bytes]:
    return guard_cursor_at(
        CursorGuard(
            checkpoint.group,
            checkpoint.topic,
            checkpoint.partition,
            checkpoint.slice,
            checkpoint.owner_epoch,
            checkpoint.member,
            max(checkpoint.version, 0),
            checkpoint.offset,
            checkpoint.ranges,
        )
    )
