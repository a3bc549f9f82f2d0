"""Transaction requests: initialising producers, opening and ending transactions, and single-command transactions.

Every request is idempotent. It reads the record as this node knows it, writes the change, and starts again if another
write came first. An apparent client error is reported only after a barrier, because this node may be stale. Epochs
distinguish producers, and numbers distinguish the transactions of one producer.

Kafka's protocol has no transaction numbers. Its requests mean the open transaction, the next one, or the last one, and
the record says which that is, so any node can serve them. A write names the record that it replaces, and a reply based
on the record alone is sent only after a barrier.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from corgi.base import levels
from corgi.base.batch import check_batch
from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import BY_NUMBER, OK, TIMEOUT, TRANSACTION_ENDED, UNSETTLED, Code, CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, TopicId
from corgi.base.limits import COMMAND_BYTES_MAX
from corgi.base.ports import ClientSession, Message
from corgi.broker.access.declarations import handles
from corgi.broker.service.all_of import AllOf
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.new_producers import NewProducers
from corgi.broker.service.producer_names import ProducerNameLog
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.validation import check_writable
from corgi.broker.transactions import rules
from corgi.broker.transactions.decisions import Decisions
from corgi.broker.transactions.fencing import Fencing
from corgi.broker.transactions.queries import Unfinished
from corgi.broker.transactions.record_format import Phase, TransactionState
from corgi.broker.transactions.records import Records
from corgi.state.commands import CursorGuard, guard_cursor_at, guard_producer_at
from corgi.state.cursors import CheckpointRecord, CursorKey, encode_checkpoint
from corgi.state.outcomes import Outcome
from corgi.state.transaction_rules import EPOCH_MAX, StagedCheckpoint, encode_transaction_open
from corgi.wire import transaction_messages as t

ATTEMPTS_MAX = 50  # of one request that competes for a record
LIFE_MS = 60_000  # the default transaction timeout
OPEN_OR_NEXT = -1  # a transaction number that means the open transaction, or else the next
OPEN_ONE = -2  # the open transaction
LAST_ONE = -3  # the open transaction, or else the one that ended last
IN_MEMORY = "a transaction cannot include topics with durability memory: a power loss could lose a part of it"
_replace = msgspec.structs.replace

Answer = Callable[[int, str], None]
Initialised = Callable[[int, str, TransactionState | None], None]
Request = t.OpenTransaction | t.EndTransaction | t.Transact


class Call:
    """One request about the record of ``name``. ``step`` runs repeatedly until it answers."""

    def __init__(
        self,
        host: ServiceHost,
        records: Records,
        name: str,
        timeout_ms: int,
        step: Callable[[Call], None],
        answer: Answer,
    ) -> None:
        self._host = host
        self._records = records
        self._name = name
        self._step = step
        self._reported = False  # a remote leader has reported the record
        self._answer = answer
        self._deadline = host.clock.now() + timeout_s(timeout_ms)
        self._attempts = 0
        self.current = False  # a barrier has passed since the request arrived

    @property
    def remaining_s(self) -> float:
        return max(self._deadline - self._host.clock.now(), 0.001)

    def run(self) -> None:
        self._attempts += 1
        if self._host.clock.now() >= self._deadline:
            self._answer(TIMEOUT, "")
        elif self._attempts > ATTEMPTS_MAX:
            self._answer(UNSETTLED, "too many concurrent writes to the same transaction")
        elif not self._records.held(self._name) and not (self._reported and self._records.cached(self._name)):
            self.refresh_and_retry()
        else:
            try:
                self._step(self)
            except CorgiError as error:
                self._answer(error.kind.number, error.message)

    def written(self, error: int, text: str) -> None:
        """Continue after a write that succeeded or lost to another write. Any other error ends the request."""
        if error and error != UNSETTLED:
            self._answer(error, text)
        else:
            self.run()

    def refuse(self, error: CorgiError) -> None:
        """Fail with ``error``, once it is certain that this node's view is current."""
        self.confirm(error.kind.number, error.message)

    def confirm(self, error: int = OK, text: str = "") -> None:
        """Answer if this node's view is current. Otherwise run the step again after a barrier."""
        if self.current:
            self._answer(error, text)
        else:
            self.refresh_and_retry()

    def refresh_and_retry(self) -> None:
        """Run the step again once this node has seen every earlier write."""

        def passed(error: int, text: str) -> None:
            self.current = True
            self._reported = not self._records.held(self._name)
            if error:
                self._answer(error, text)
            else:
                self.run()

        self._records.confirm(self._name, self.remaining_s, passed)

    def answer(self, error: int = OK, text: str = "") -> None:
        self._answer(error, text)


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
    ) -> None:
        self._host = host
        self._router = router
        self._decisions = decisions
        self.fencing = fencing
        self._producers = producers
        self._names = names

    # -- init ---------------------------------------------------------------------------------------------------------

    @handles(t.InitTransactions, permission=rules.may_use_name)
    def init(self, client: ClientSession, correlation: int, message: t.InitTransactions) -> None:
        def answer(error: int, text: str, found: TransactionState | None) -> None:
            if found is None:
                _reply(client, correlation, t.InitTransactionsReply(error, text))
            else:
                reply = t.InitTransactionsReply(OK, "", found.producer_id, found.epoch, found.number)
                _reply(client, correlation, reply)

        self.init_producer(message.name, message.client, message.timeout_ms, answer)

    def init_producer(
        self,
        name: str,
        client: str,
        timeout_ms: int,
        answer: Initialised,
        *,
        life_ms: int = 0,
        mine: tuple[int, int] | None = None,
    ) -> None:
        """Initialise a producer under the transactional ``name``.

        ``client`` is its name in traces, and ``life_ms`` the default timeout of its transactions. ``mine`` is the
        producer ID and epoch to continue from; the result is "transaction-fenced" if another producer has taken the
        name since.
        """
        became: list[TransactionState] = []

        def answered(error: int, text: str) -> None:
            found = became[-1] if became and not error else None
            if found is not None:
                self._names.note(found.producer_id, found.epoch, client)
            answer(error, text or _meaning(error), found)

        def step(call: Call) -> None:
            nonlocal mine
            found = self._decisions.get(name)
            if mine is not None and not _still_owns_name(found, mine):
                call.refuse(CorgiError("transaction-fenced", f"another producer has taken the name {name!r}"))
            elif found is not None and found.state == Phase.OPEN:
                aborted = _replace(found, state=Phase.ABORT, epoch=min(found.epoch + 1, EPOCH_MAX))

                def written(error: int, text: str) -> None:
                    nonlocal mine
                    if mine is not None and not error:
                        mine = aborted.producer_id, aborted.epoch
                    call.written(error, text)

                self._decisions.write(name, found, aborted, call.remaining_s, written)
            elif found is not None and found.state != Phase.DONE:
                self._decisions.finish(name, call.remaining_s, call.written)
            elif not self._producers.ready:
                self._producers.prepare(call.run)
            else:
                self._write_epoch(name, found, call, became, life_ms)

        Call(self._host, self._decisions.records, name, timeout_ms, step, answered).run()

    def _write_epoch(
        self, name: str, found: TransactionState | None, call: Call, became: list[TransactionState], life_ms: int
    ) -> None:
        """Write the next epoch, or the first epoch of a new producer ID, and fence the previous one in every group."""
        fences: list[TransactionState] = []
        before = found
        if found is not None and self._home_level(name) >= levels.STAGED_TRANSACTIONS:
            # Parts of the next transaction may be stored without a record, so that one is ended too.
            found = _replace(found, number=found.number + 1)
        if found is None or found.epoch >= EPOCH_MAX - 1:
            mine = TransactionState(self._new_id(), 0, 0 if found is None else found.number, life_ms=life_ms)
            fences += [] if found is None else [_replace(found, epoch=EPOCH_MAX)]
        else:
            mine = _replace(found, epoch=found.epoch + 1, timed_out=False, life_ms=life_ms)
            fences += [mine]

        def written(error: int, text: str) -> None:
            if error:
                call.written(error, text)
                return
            became.append(mine)
            if fences:
                self.fencing.fence(name, fences[0], call.remaining_s, call.answer)
            else:
                call.answer()

        self._decisions.write(name, before, mine, call.remaining_s, written)

    def _home_level(self, name: str) -> levels.Level:
        return self._host.groups[self._decisions.home(name)].level

    def _new_id(self) -> int:
        number = self._producers.next()
        if number is None:
            raise CorgiError("overloaded", "no producer IDs are left for this millisecond")
        return number

    # -- open ---------------------------------------------------------------------------------------------------------

    @handles(t.OpenTransaction, permission=rules.may_transact, messaging=True)
    def open(self, client: ClientSession, correlation: int, message: t.OpenTransaction) -> None:
        def answer(error: int, text: str) -> None:
            _reply(client, correlation, t.OpenTransactionReply(error, text))

        self.begin(message, answer)

    def begin(self, message: t.OpenTransaction, answer: Answer) -> None:
        """Open a transaction, or add partitions to it.

        ``message.number`` may be OPEN_OR_NEXT or OPEN_ONE. A ``life_ms`` of 0 means the producer's default.
        """
        opened = 0  # the number under which the record was written

        def step(call: Call) -> None:
            nonlocal opened
            if opened:
                self._open_in_groups(_replace(message, number=opened), call, in_groups)
                return
            groups = {self._router.to_write(topic, partition).group for topic, partition in _touched(message)}
            if any(map(self._host.options.is_memory, groups)):
                raise CorgiError("invalid-argument", IN_MEMORY)
            found = self.known(message, call)
            if found is None:
                return
            number = _number_of(found, message)
            after = self._opened(found, number, message, call)
            if after is None:
                return
            after = _joined(after, groups, message.partitions)
            opened = number
            if after == found:
                call.run()
                return

            def written(error: int, text: str) -> None:
                nonlocal opened
                opened = 0 if error else opened
                call.written(error, text)

            self._decisions.write(message.name, found, after, call.remaining_s, written)

        def in_groups(call: Call, error: int, text: str) -> None:
            nonlocal opened
            if error == TRANSACTION_ENDED and message.number < 0 and not call.current:
                opened = 0  # a different transaction is open
                call.refresh_and_retry()
            else:
                call.answer(error, text)

        self._run(message.name, message.timeout_ms, step, answer)

    def _opened(
        self, found: TransactionState, number: int, message: t.OpenTransaction, call: Call
    ) -> TransactionState | None:
        """Return the record with the transaction open, or None if ``call`` will run again."""
        if found.number == number and found.state != Phase.OPEN:
            code: Code = "transaction-aborted" if found.timed_out else "transaction-ended"
            error = CorgiError(code, f"transaction {number} of {message.name!r} has ended")
            if message.number >= 0:
                raise error
            call.refuse(error)
            return None
        if found.number == number:
            return found
        if found.state == Phase.OPEN:
            raise CorgiError("transaction-in-progress", f"transaction {found.number} has not ended")
        if found.state != Phase.DONE and not self._decisions.markers_applied(message.name, found):
            self._decisions.write_markers(message.name, call.remaining_s, call.written)
            return None
        now_ms = self._decisions.records.now_ms(message.name)
        life_ms = message.life_ms or found.life_ms or LIFE_MS
        return TransactionState(found.producer_id, found.epoch, number, Phase.OPEN, life_ms=life_ms, started_ms=now_ms)

    def _open_in_groups(self, message: t.OpenTransaction, call: Call, done: Callable[[Call, int, str], None]) -> None:
        """Open the transaction in its Paxos groups. The record must already list them."""
        partitions: dict[GroupId, list[tuple[TopicId, int]]] = {}
        checkpoints: dict[GroupId, list[StagedCheckpoint]] = {}
        for topic, partition in message.partitions:
            partitions.setdefault(self._router.to_write(topic, partition).group, []).append((topic, partition))
        for one in message.checkpoints:
            group = self._router.to_write(one.topic, one.partition).group
            checkpoints.setdefault(group, []).append(StagedCheckpoint(*msgspec.structs.astuple(one)))
        groups = partitions.keys() | checkpoints.keys()
        openings = AllOf(len(groups), lambda error, text: done(call, error, text))
        for group in sorted(groups):
            body = encode_transaction_open(
                message.producer_id,
                message.producer_epoch,
                message.number,
                partitions.get(group, []),
                checkpoints.get(group, []),
            )
            self._host.submit(
                group,
                CommandKind.TRANSACTION_OPEN,
                body,
                openings.ended,
                timeout_s=call.remaining_s,
                fence=Unfenced.REQUEST,
            )

    # -- end ----------------------------------------------------------------------------------------------------------

    @handles(t.EndTransaction, permission=rules.may_use_name, messaging=True)
    def end(self, client: ClientSession, correlation: int, message: t.EndTransaction) -> None:
        def answer(error: int, text: str) -> None:
            _reply(client, correlation, t.EndTransactionReply(error, text))

        self.decide(message, answer)

    def decide(self, message: t.EndTransaction, answer: Answer) -> None:
        """Commit or abort. ``message.number`` may be LAST_ONE."""

        def step(call: Call) -> None:
            found = self.known(message, call)
            if found is None:
                return
            number = _number_of(found, message)
            if message.number < 0 and found.state != Phase.OPEN and not call.current:  # another may be open by now
                call.refresh_and_retry()
            elif found.number < number:  # it was never opened, or this node is stale
                if found.state == Phase.DONE:
                    call.confirm()
                else:
                    raise CorgiError("transaction-in-progress", f"transaction {found.number} has not ended")
            elif found.state == Phase.OPEN:
                decided = _replace(found, state=Phase.COMMIT if message.commit else Phase.ABORT)
                self._decisions.write(message.name, found, decided, call.remaining_s, call.written)
            elif found.state == Phase.STAGED and not self._decisions.markers_applied(message.name, found):
                self._decisions.write_markers(message.name, call.remaining_s, call.written)
            elif (found.committed if found.state == Phase.DONE else found.state != Phase.ABORT) != message.commit:
                code: Code = "transaction-aborted" if message.commit else "transaction-ended"
                raise CorgiError(code, f"transaction {number} has ended with the opposite outcome")
            elif found.state == Phase.DONE or self._decisions.markers_applied(message.name, found):
                call.answer()
            else:
                self._decisions.write_markers(message.name, call.remaining_s, call.written)

        self._run(message.name, message.timeout_ms, step, answer)

    def _run(self, name: str, timeout_ms: int, step: Callable[[Call], None], answer: Answer) -> None:
        def explained(error: int, text: str) -> None:
            answer(error, text or _meaning(error))

        Call(self._host, self._decisions.records, name, timeout_ms, step, explained).run()

    def known(self, message: Request, call: Call) -> TransactionState | None:
        """Return the record if the request's producer and number are current, or None if ``call`` will run again.

        Raises:
            CorgiError: "transaction-fenced", "transaction-aborted" or "transaction-ended".
        """
        name = message.name
        found = self._decisions.get(name)
        if found is None:
            call.refuse(CorgiError("unknown-transaction", f"no producer was initialised as {name!r}"))
            return None
        number = _number_of(found, message)
        theirs, ours = (found.producer_id, found.epoch), (message.producer_id, message.producer_epoch)
        if theirs != ours:
            late = found.timed_out and found.number == number and theirs == (ours[0], ours[1] + 1)
            if late and message.number >= 0:  # without a number, it looks the same as a later transaction
                text = f"transaction {number} of {name!r} was open for too long"
                call.refuse(CorgiError("transaction-aborted", text))  # the name may have been taken since
                return None
            text = f"a newer producer has taken the name {name!r}"
            if theirs > ours:
                raise CorgiError("transaction-fenced", text)
            call.refuse(CorgiError("transaction-fenced", text))
            return None
        if number < found.number:
            raise CorgiError("transaction-ended", f"transaction {number} of {name!r} has ended")
        if number > found.number + 1:
            text = f"the next transaction of {name!r} is {found.number + 1}, not {number}"
            call.refuse(CorgiError("invalid-argument", text))
            return None
        return found

    # -- one command --------------------------------------------------------------------------------------------------

    @handles(t.Atomic, permission=rules.may_transact, messaging=True)
    def atomic(self, client: ClientSession, correlation: int, message: t.Atomic, payload: memoryview) -> None:
        """Commit a transaction in one Paxos group as one command. If this raises CorgiError, nothing was written."""
        remaining_s = timeout_s(message.timeout_ms)
        groups: dict[GroupId, None] = {}
        appends: list[tuple[TopicId, int, memoryview | bytes]] = []
        at = 0
        for topic, partition, length in message.batches:
            batch = payload[at : at + length]
            at += length
            if check_batch(batch).attributes & ~7:
                raise CorgiError("invalid-argument", "an atomic batch must not be transactional")
            place = self._router.to_publish(topic, partition)
            check_writable(place, batch)
            groups[place.group] = None
            appends.append((topic, partition, batch))
        guards = []
        if message.producer_id >= 0:
            guards.append(guard_producer_at(message.producer_id, max(message.producer_epoch, 0)))
        for one in message.checkpoints:
            group = self._router.to_write(one.topic, one.partition).group
            groups[group] = None
            guards.append(_cursor_guard(one))
            appends.append((CHECKPOINTS, int(group), self._checkpoint(one)))
        if len(groups) != 1:
            raise CorgiError("invalid-argument", "the request spans several Paxos groups: use a transaction")
        # A command is atomic only if it has a guard, so one that always passes is added.
        body = encode_data(appends, guards or [guard_producer_at(0, 0)])
        if len(body) > COMMAND_BYTES_MAX:
            text = f"the transaction has {len(body)} bytes, and the limit is {COMMAND_BYTES_MAX}"
            raise CorgiError("record-too-large", text)
        count = len(message.batches)

        def applied(outcome: Outcome) -> None:
            if outcome.error:
                reply = t.AtomicReply(outcome.error, outcome.detail or _meaning(outcome.error))
            else:
                offsets = tuple(result.base_offset for result in outcome.appends[:count])
                reply = t.AtomicReply(OK, "", offsets, outcome.timestamp_ms)
            _reply(client, correlation, reply)

        def admitted(error: int, text: str) -> None:
            if error:
                _reply(client, correlation, t.AtomicReply(error, text or _meaning(error)))
            else:
                self._host.submit(group, CommandKind.DATA, body, applied, timeout_s=remaining_s, fence=Unfenced.REQUEST)

        [group] = groups
        self.fencing.admit((message.producer_id, max(message.producer_epoch, 0)), group, remaining_s, admitted)

    def _checkpoint(self, one: t.Checkpoint) -> bytes:
        if one.version < 0:
            raise CorgiError("invalid-argument", "a checkpoint with results must name the version that it replaces")
        key = CursorKey(one.group, one.topic, one.partition, one.slice)
        record = CheckpointRecord(
            one.owner_epoch, one.member, one.offset, one.ranges, one.metadata, one.reset, one.leader_epoch
        )
        return encode_checkpoint(key, record, self._host.wall_ms())

    # -- listing ------------------------------------------------------------------------------------------------------

    def infos(self, unfinished: Iterable[Unfinished]) -> Iterable[t.TransactionInfo]:
        """Describe the transactions among ``unfinished``, except those whose markers are known to be applied."""
        now_ms = self._host.wall_ms()
        for one in unfinished:
            found = one.decided
            if found is None or self._decisions.markers_applied(one.name, found):
                continue
            yield t.TransactionInfo(
                one.name,
                found.state.shown,
                max(0, now_ms - found.started_ms),
                found.life_ms,
                found.partitions,
                found.producer_id,
                found.epoch,
                found.number,
            )


def _touched(message: t.OpenTransaction) -> list[tuple[TopicId, int]]:
    return [*message.partitions, *((one.topic, one.partition) for one in message.checkpoints)]


def _number_of(found: TransactionState, message: Request) -> int:
    """Return the number of the transaction that the request means, according to the record."""
    if message.number >= 0:
        return message.number
    return found.number + (message.number == OPEN_OR_NEXT and found.state != Phase.OPEN)


def _still_owns_name(found: TransactionState | None, mine: tuple[int, int]) -> bool:
    """Return whether no other producer took the name after ``mine``. An epoch raised by a timeout does not count."""
    if found is None:
        return False
    return mine == (found.producer_id, found.epoch) or (
        found.timed_out and mine == (found.producer_id, found.epoch - 1)
    )


def _joined(
    found: TransactionState, groups: set[GroupId], partitions: Iterable[tuple[TopicId, int]]
) -> TransactionState:
    """Return the record with these groups and partitions added."""
    return _replace(
        found,
        groups=tuple(dict.fromkeys((*found.groups, *sorted(groups)))),
        partitions=tuple(dict.fromkeys((*found.partitions, *partitions))),
    )


def _cursor_guard(one: t.Checkpoint) -> tuple[int, bytes]:
    return guard_cursor_at(
        CursorGuard(
            one.group, one.topic, one.partition, one.slice, one.owner_epoch, one.member,
            max(one.version, 0), one.offset, one.ranges,
        )
    )  # fmt: skip


def _meaning(error: int) -> str:
    return BY_NUMBER[error].meaning if error else ""


def _reply(client: ClientSession, correlation: int, message: Message) -> None:
    if not client.closed:
        client.reply(correlation, message)
