"""Mutants of consumer groups and transactions. Each breaks one rule of ADR 8 or 9."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec

from corgi.base.cluster.command import Data
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.levels import Level
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.coordinator import Coordinator
from corgi.broker.consumers.group import ConsumerGroup, Member
from corgi.broker.transactions import record_checks
from corgi.broker.transactions import transactions as transaction_requests
from corgi.broker.transactions.decisions import Decisions
from corgi.broker.transactions.in_doubt import InDoubt
from corgi.broker.transactions.record_format import TransactionState
from corgi.client.core.progress import Progress, Range
from corgi.core.state import rules
from corgi.core.state.atomic.partition_transactions import PartitionTransactions
from corgi.core.state.atomic.transactions import Transactions
from corgi.core.state.commands import CursorGuard, GuardKind
from corgi.core.state.consumers.cursors import Cursor, CursorKey, Cursors
from corgi.core.state.group_state import GroupState
from corgi.core.state.partitions.index import PartitionLog
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant


def checkpoint_before_processing() -> tuple[object, str, Callable[..., Any]]:
    def hasty(self: Progress) -> tuple[int, tuple[Range, ...]]:
        return self.position, ()

    return Progress, "checkpoint", hasty


def checkpoint_of_anybody() -> tuple[object, str, Callable[..., Any]]:
    move = Cursors.move

    def unfenced(self: Cursors, key: CursorKey, owner: tuple[int, str], *args: Any, **options: Any) -> Cursor:
        cursor = self.get(key)
        return move(self, key, (cursor.owner_epoch, cursor.member), *args, **{**options, "reset": True})

    return Cursors, "move", unfenced


def results_of_anybody() -> tuple[object, str, Callable[..., Any]]:
    def unfenced(self: Cursors, guard: CursorGuard) -> bool:
        cursor = self.get(CursorKey(guard.group, TopicId(guard.topic), guard.partition, guard.slice))
        done = guard.version + 1 == cursor.version and (guard.offset, guard.ranges) == (cursor.offset, cursor.ranges)
        return not done

    return Cursors, "judge", unfenced


def results_whatever_the_guard_says() -> tuple[object, str, Callable[..., Any]]:
    check = rules._check_guards

    def torn(state: GroupState, data: Data) -> Any:
        verdict = check(state, data)
        cursors = any(guard.kind == GuardKind.CURSOR_AT for guard in data.guards)
        if cursors and (verdict is None or verdict[0]):
            return 0, ""
        return verdict

    return rules, "_check_guards", torn


def checkpoint_whatever_it_says() -> tuple[object, str, Callable[..., Any]]:
    """Accept any checkpoint, so that the results are not rolled back with it."""
    move = Cursors.move

    def quiet(self: Cursors, key: CursorKey, *args: Any, **options: Any) -> Cursor:
        try:
            return move(self, key, *args, **options)
        except Exception:  # noqa: BLE001 - a mutant
            return self.get(key)

    return Cursors, "move", quiet


def commit_on_one_participant() -> tuple[object, str, Callable[..., Any]]:
    mark = Decisions.mark

    def torn(
        self: Decisions, groups: tuple[GroupId, ...], record: TransactionState, commit: bool, patience_s: float
    ) -> Any:
        if not commit or len(groups) < 2:
            return mark(self, groups, record, commit, patience_s)
        _ = mark(self, groups[:1], record, True, patience_s)
        return mark(self, groups[1:], record, False, patience_s)

    return Decisions, "mark", torn


def commit_what_is_incomplete() -> tuple[object, str, Callable[..., Any]]:
    committed = InDoubt.committed

    def hasty(self: InDoubt, found: TransactionState) -> bool | None:
        return committed(self, found) is not False

    return InDoubt, "committed", hasty


def read_past_the_last_stable_offset() -> tuple[object, str, Callable[..., Any]]:
    def unstable(self: PartitionTransactions, end: Offset) -> Offset:
        return end

    return PartitionTransactions, "stable_end", unstable


def decide_for_zombies() -> tuple[object, str, Callable[..., Any]]:
    mismatch = record_checks.mismatch_of

    def unfenced(record: TransactionState | None, message: Any) -> Any:
        if record is not None:
            message = msgspec.structs.replace(message, producer_epoch=record.epoch)
        return mismatch(record, message)

    return transaction_requests, "mismatch_of", unfenced


def open_for_zombies() -> tuple[object, str, Callable[..., Any]]:
    check_open = Transactions.check_open

    def unfenced(self: Transactions, producer_id: int, epoch: int, number: int, parts: int, level: Level) -> None:
        fence = self.fences.get(producer_id)
        check_open(self, producer_id, epoch if fence is None else max(epoch, fence.epoch), number, parts, level)

    return Transactions, "check_open", unfenced


def append_for_zombies() -> tuple[object, str, Callable[..., Any]]:
    admits = Transactions.admits

    def unfenced(self: Transactions, producer_id: int, epoch: int, log: PartitionLog) -> str:
        fence = self.fences.get(producer_id)
        return admits(self, producer_id, epoch if fence is None else fence.epoch, log)

    return Transactions, "admits", unfenced


def do_not_wait_for_the_owner() -> tuple[object, str, Callable[..., Any]]:
    def gone(self: ConsumerGroup, holder: Member, unit: Unit) -> bool:
        return True

    return ConsumerGroup, "_has_released", gone


def keep_a_deadline_that_is_over() -> tuple[object, str, Callable[..., Any]]:
    advance = Coordinator.advance

    def unmoved(self: Coordinator, now: float) -> None:
        check_at = self._check_at
        advance(self, now)
        self._check_at = check_at

    return Coordinator, "advance", unmoved


GROUPS = replace(PLAIN, groups=True, faults=("isolate", "split", "client-cut"))
TRANSACTIONS = replace(PLAIN, transactions=True, faults=("isolate", "client-cut"))

GROUP_MUTANTS: dict[str, Mutant] = {
    "checkpoint-before-processing": Mutant(
        "a checkpoint covers only finished messages",
        (checkpoint_before_processing,),
        ("unhandled", "exactly-once"),
        rate=0.2,
        options=GROUPS,
    ),
    "no-owner-fence": Mutant(
        "only the owner commits, and it names the version that it replaces",
        (checkpoint_of_anybody, results_of_anybody),
        ("exactly-once", "duplicate", "handled-twice", "unhandled"),
        rate=0.02,
        options=replace(GROUPS, short=True),
    ),
    "results-without-checkpoint": Mutant(
        "results are stored with their checkpoint or not at all",
        (results_whatever_the_guard_says, checkpoint_whatever_it_says),
        ("exactly-once", "duplicate", "handled-twice"),
        rate=0.12,
        options=GROUPS,
    ),
    "commit-on-one-participant": Mutant(
        "a transaction is committed everywhere or nowhere",
        (commit_on_one_participant,),
        ("torn-transaction", "exactly-once", "lost-write"),
        rate=1.0,
        options=TRANSACTIONS,
    ),
    "commit-what-is-incomplete": Mutant(
        "a transaction that was sent whole is committed when all of it is stored",
        (commit_what_is_incomplete,),
        ("torn-transaction", "exactly-once", "lost-write", "unjustified-refusal"),
        rate=0.1,
        options=TRANSACTIONS,
    ),
    "read-past-stable": Mutant(
        "readers of committed data stop before open transactions",
        (read_past_the_last_stable_offset,),
        ("precommitted-read", "aborted-read", "lost-write"),
        rate=0.97,
        options=TRANSACTIONS,
    ),
    "no-producer-fence": Mutant(
        "the newest producer of a transactional name fences all earlier ones",
        (decide_for_zombies, open_for_zombies, append_for_zombies),
        ("unjustified-refusal", "precommitted-read", "aborted-read", "torn-transaction"),
        rate=0.23,
        options=TRANSACTIONS,
    ),
    "keep-a-deadline": Mutant(
        "a deadline that is over is cleared",
        (keep_a_deadline_that_is_over,),
        ("restless",),
        rate=1.0,
        options=GROUPS,
    ),
    "hand-out-too-early": Mutant(
        "a partition is reassigned only after its owner has released it",
        (do_not_wait_for_the_owner,),
        ("key-order",),
        rate=0.05,
        options=replace(GROUPS, short=True),
    ),
}
