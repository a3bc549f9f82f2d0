"""Deleting and resetting consumer groups, on the coordinator.

Both first revoke each unit with an OWNER command that has no member and the next owner epoch, and then write the change
under that epoch. A concurrent transfer makes the change fail, so a unit is never left half changed.
Consumers may continue before a reset is repeated, so each of its writes has a deduplication ID.
Every reason for a refusal is checked before the first write. ``deletions`` orders the steps of a deletion.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from itertools import chain, islice
from operator import call
from typing import Any, NamedTuple

from corgi.base import levels
from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import CorgiError, write_error
from corgi.base.ids import CHECKPOINTS, GroupId, Offset, TopicId
from corgi.base.settlements import Cause
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.classic.groups import ClassicGroups
from corgi.broker.consumers.coordinator import Coordinator
from corgi.broker.consumers.group import ConsumerGroup
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S, cursor_queries
from corgi.broker.consumers.queries import CURSORS, SETTLED, GroupProgress, PartitionCursors, SettledIn
from corgi.broker.consumers.records import share_settings_key
from corgi.broker.consumers.share_groups import ShareGroups
from corgi.broker.consumers.terms import Term, Terms
from corgi.broker.service.doubts import was_refused
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future, all_done
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.scopes import is_refusal
from corgi.broker.service.standby import check_own_group
from corgi.broker.service.steps import in_steps
from corgi.broker.service.tasks import NoClient
from corgi.broker.service.waits import barrier, stepwise, write
from corgi.state.commands import Owner, guard_group_at
from corgi.state.consumer_groups import ABSENT, fence_key
from corgi.state.cursors import CheckpointRecord, CursorKey, encode_checkpoint
from corgi.state.data_records import request_entry
from corgi.state.dedup import ID_BYTES, TOKEN_BYTES, DedupEntry
from corgi.state.outcomes import Outcome
from corgi.state.settled_sets import SESSION_PROBE
from corgi.state.settlement_records import SettledKey, Settlement, encode_settlement

COMMANDS_COST = 3  # step cost of the two commands per unit
ROUND_UNITS_MAX = 128  # reset together, so that applying their commands does not block the event loop
RESETS_MAX = 256  # remembered after their end, so that a repeated one does not interrupt the members

_Items = Sequence[tuple[int, bytes]]  # the guards or the records of a command


class _Move(NamedTuple):
    """The change of one cursor, under a new owner epoch. A ``record`` of None deletes the cursor."""

    group: GroupId
    key: CursorKey
    owner_epoch: int
    record: CheckpointRecord | None


async def _all_applied(commands: Iterable[Future[Any]]) -> None:
    """Wait for commands. A fencing error is retryable, since an earlier coordinator's late transfer may cause it."""
    try:
        await all_done(commands)
    except CorgiError as error:
        if error.code == "consumer-fenced":
            raise CorgiError("unsettled", error.message) from None
        raise


class GroupChanges:
    """Deletes and resets groups that this node coordinates."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        terms: Terms,
        coordinator: Coordinator,
        classic: ClassicGroups,
        shares: ShareGroups,
        queries: Queries,
    ) -> None:
        self._host = host
        self._router = router
        self._terms = terms
        self._coordinator = coordinator
        self._classic = classic
        self._shares = shares
        self._queries = queries
        self._resets: deque[tuple[str, str]] = deque(maxlen=RESETS_MAX)  # consumer group and token

    async def delete_if_unused(self, name: str, version: int) -> bool:
        """Delete this version of a group's record and return True, unless the group has members or progress."""
        await self._terms.attend(name, NoClient())
        places = await self._coordinator.query_progress(None, name)
        term = self._terms.begun(name)
        group = term.groups.get(name)
        coordinated = term.classic.get(name)
        native = name in term.saving or (group is not None and (group.members or group.unsaved))
        if places or native or (coordinated is not None and (coordinated.occupied or coordinated.busy)):
            return False
        if self._terms.version(term, share_settings_key(name)) != ABSENT:
            return False  # settings never expire
        await self._forget(term, name, version, SUBMIT_TIMEOUT_S)
        return True

    def check_deletable(self, name: str, places: GroupProgress, *, drops_pending: bool = False) -> None:
        """Raise "group-not-empty", "unsettled", or the error with which a partition would refuse ``erase``.

        Without ``drops_pending``, a pending offset raises "transaction-in-progress", as a lock does.
        """
        group = self._coordinator.find(name)
        term = self._terms.of(name)
        self._shares.check_empty(name)
        if group is not None and group.members:
            raise CorgiError("group-not-empty", f"the consumer group {name!r} has {len(group.members)} members")
        coordinated = self._classic.find(term, name)
        if coordinated is not None and coordinated.occupied:
            raise CorgiError("group-not-empty", f"Kafka clients are members of the consumer group {name!r}")
        self._check_own(places.settled())
        self._check_not_frozen([key.topic for _, key in places.settled()])
        self._check_not_frozen([key.topic for _, key, _ in places.cursors()])
        check_no_workers(self._host, name, places.sets.rows)
        _check_unlocked(one for one in places.partitions.all() if not (drops_pending and one.is_pending))
        is_unsaved = name in term.saving or (group is not None and group.unsaved)
        if is_unsaved or (coordinated is not None and coordinated.busy):
            raise CorgiError("unsettled", f"the last member of {name!r} has just left")
        if term.owners.is_transferring(name) or (group is not None and group.barred):
            raise CorgiError("unsettled", f"partitions of {name!r} are being assigned or reset")

    async def erase(self, name: str, places: GroupProgress, fences: Mapping[GroupId, int], timeout_s: float) -> None:
        """Delete a group's cursors, settled sets and record. A set is deleted only under its version in ``fences``."""
        term = self._terms.begun(name)
        version = self._terms.version(term, name)  # a later join changes it, except that of a share member
        commands: list[Future[Any]] = [barrier(self._host, term.group, timeout_s=timeout_s)]
        for number, key in places.settled():
            guards = [guard_group_at(fence_key(name), fences[number])] if fences else []
            commands.append(self._append(number, encode_settlement(key, None, self._host.wall_ms()), timeout_s, guards))
        moves = self._deletion_moves(term, name, places)
        await stepwise(self._host, in_steps(moves, partial(self._move, term, commands, timeout_s, "")))
        await _all_applied(commands)
        term.owners.ended(name)
        await self._forget(term, name, version, timeout_s)

    async def reset(
        self, name: str, wanted: Iterable[tuple[TopicId, int, Offset]], timeout_s: float, token: str = ""
    ) -> None:
        """Set a group's checkpoints. Owners lose the units and get them back afterwards.

        Raises "group-not-empty", "unsettled", "timeout", and the errors of ``Coordinator.group`` and of the router.
        """
        if token and (name, token) in self._resets:
            return
        deadline = self._host.clock.now() + timeout_s
        earlier = [one for one in self._resets if one[0] == name]
        offsets = [
            (self._router.to_write(topic, partition).group, topic, partition, offset)
            for topic, partition, offset in wanted
        ]
        self._terms.begun(name)
        asked = cursor_queries(self._router.topics, name, [(topic, partition, 0) for _, topic, partition, _ in offsets])
        partitions = await self._queries.query(None, CURSORS, asked, timeout_s)
        partitions.check()
        places = await self._coordinator.query_progress(None, name)
        self._terms.check_not_fenced(name)
        group = self._coordinator.group(name, places)
        term = self._terms.of(name)
        coordinated = self._classic.find(term, name)
        if coordinated is not None and coordinated.occupied:
            text = f"the consumer group {name!r} has Kafka clients as members, which would not notice a reset"
            raise CorgiError("group-not-empty", text, hint="stop them first; they will resume from the new offsets")
        units: list[tuple[GroupId, Unit, Offset]] = []
        sets: list[tuple[GroupId, SettledKey, Offset]] = []
        settling = {one.topic for one in places.sets.all() if not one.unstarted}
        subscribing = {key.topic for _, key, _ in places.cursors()}
        for number, topic, partition, offset in offsets:
            found = self._router.topics.by_id.get(topic)
            if topic in settling or (topic not in subscribing and found is not None and found.settings.queues):
                sets.append((number, SettledKey(name, topic, partition), offset))
            if topic in subscribing or topic not in settling:
                units += [(number, (topic, partition, slice_), offset) for slice_ in range(max(group.slices, 1))]
        if any(self._host.groups[number].level < levels.LARGE_RETRY_TABLES for number, _, _ in sets):
            if any(key.topic in settling for _, key, _ in sets):
                lowest = min(self._host.groups[number].level for number, _, _ in sets)
                self._host.require_level(lowest, levels.LARGE_RETRY_TABLES, "resetting a consumer group of queues")
            sets = []
        self._check_own([(number, key) for number, key, _ in sets])
        self._check_not_frozen([topic for _, topic, _, _ in offsets])
        _check_unlocked(partitions.all())
        _check_in_range(units, partitions.all())
        if self._host.clock.now() > deadline:  # the client has given up, and may have changed the offsets since
            raise CorgiError("timeout", f"the reset of {name!r} did not begin in time")
        if earlier != [one for one in self._resets if one[0] == name]:  # a client that still waits sends it again
            raise CorgiError("unsettled", f"another reset of {name!r} has overtaken this one")
        barred = [unit for _, unit, _ in units] + [(key.topic, key.partition, 0) for _, key, _ in sets]
        if not group.bar(barred):  # a reset continues after its timeout, and must not undo a later one
            raise CorgiError("unsettled", f"partitions of {name!r} are being assigned or reset")
        commands: list[Future[Any]] = []
        writes = chain(
            (partial(self._move, term, commands, timeout_s, token, one) for one in _reset_moves(group, places, units)),
            (partial(self._reset_set, commands, timeout_s, token, one) for one in sets),
        )
        rounds = self._host.driver.start(self._write_rounds(group, barred, writes, commands, token))
        rounds.when_done(lambda _: term.reset_ended(name))  # a ``finally`` block must not resume other coroutines
        await rounds

    async def _write_rounds(
        self,
        group: ConsumerGroup,
        barred: Sequence[Unit],
        writes: Iterator[Callable[[], int]],
        commands: list[Future[Any]],
        token: str,
    ) -> None:
        """Call the ``writes`` of a reset, which add to ``commands``. Free the ``barred`` units however that ends."""
        has_written = False
        with self._coordinator.holding(group):
            try:
                while part := list(islice(writes, ROUND_UNITS_MAX)):
                    await stepwise(self._host, in_steps(part, call))
                    await _all_applied(commands)
                    has_written = True
                    commands.clear()
                self._resets.append((group.name, token))
            except CorgiError as error:
                if is_refusal(error) and (has_written or not all(map(was_refused, commands))):
                    raise write_error(error, in_doubt=True) from None
                raise
            finally:
                group.unbar(barred)

    async def latest_start(self, key: SettledKey, end: Offset) -> Offset:
        """Return ``end``, or -1 if the partition was added after the share group started in partition 0."""
        asked = {self._router.topics.group_of(key.topic, 0): key.group} if key.partition else {}
        sets = await self._queries.query(None, SETTLED, asked, SUBMIT_TIMEOUT_S, current=False)  # needs no quorum
        sets.check()
        counts = [one.partitions for one in sets.all() if (one.topic, one.partition) == (key.topic, 0)]
        return Offset(-1) if any(0 < count <= key.partition for count in counts) else end

    def _deletion_moves(self, term: Term, name: str, places: GroupProgress) -> list[_Move]:
        """Return a move for each cursor that exists, or that a transfer may still create.

        The query alone would miss some:

        1. A Paxos group answers the query.
        2. It applies a transfer that had timed out, or one to a member that has joined and left since.
        3. The group is deleted without that cursor, which stays for ever.

        A revocation is ordered after a transfer that has timed out, because that is never sent again.
        """
        moves = {key: _Move(number, key, cursor.owner_epoch + 1, None) for number, key, cursor in places.cursors()}
        for unit, epoch in term.owners.highest_epochs(name).items():
            key = CursorKey(name, *unit)
            if key not in moves or moves[key].owner_epoch <= epoch:
                moves[key] = _Move(self._router.topics.group_of(key.topic, key.partition), key, epoch + 1, None)
        return list(moves.values())

    def _move(self, term: Term, commands: list[Future[Any]], timeout_s: float, token: str, move: _Move) -> int:
        """Revoke a unit and write its checkpoint, and add both to ``commands``. Return the cost in a step."""
        key, deletes = move.key, move.record is None
        owner = Owner(key.group, key.topic, key.partition, key.slice, move.owner_epoch, "", beside_pending=deletes)
        commands.append(self._host.driver.start(term.owners.transfer(move.group, owner, timeout_s)))
        batch = encode_checkpoint(key, move.record, self._host.wall_ms())
        commands.append(self._host.driver.start(self._append_once(move.group, key, batch, timeout_s, token)))
        return COMMANDS_COST

    def _reset_set(
        self, commands: list[Future[Any]], timeout_s: float, token: str, reset: tuple[GroupId, SettledKey, Offset]
    ) -> int:
        number, key, offset = reset
        settlement = Settlement(cause=Cause.RESET, reset=offset)
        batch = encode_settlement(key, settlement, self._host.wall_ms(), self._host.meta.level)
        commands.append(self._host.driver.start(self._append_once(number, key, batch, timeout_s, token)))
        return COMMANDS_COST

    async def _append_once(
        self, number: GroupId, key: CursorKey | SettledKey, batch: bytes, timeout_s: float, token: str
    ) -> None:
        """Write the change of a cursor or a settled set, unless a request with this token already has."""
        level = self._host.groups[number].level
        id_ = blake2b(repr(("reset", token, *key)).encode(), digest_size=ID_BYTES).digest()
        has_id = token and level >= levels.RESERVED_DEDUP_IDS
        records = [request_entry(DedupEntry(id_, bytes(TOKEN_BYTES), 0), level)] if has_id else []
        try:
            await self._append(number, batch, timeout_s, records=records)
        except CorgiError as error:
            if error.code == "too-many-dedup-ids":
                await self._append(number, batch, timeout_s)
            elif error.code != "duplicate":
                raise

    def _check_own(self, sets: Sequence[tuple[GroupId, SettledKey]]) -> None:
        """Raise "topic-mirrored" if a mirror copies one of these settled sets."""
        for number, key in sets:
            if (topic := self._router.topics.by_id.get(key.topic)) is not None:
                check_own_group(self._host.groups[number], key, topic.config)

    def _check_not_frozen(self, topics: Iterable[TopicId]) -> None:
        for topic in map(self._router.topics.by_id.get, topics):
            if topic is not None and topic.settings.is_frozen:
                raise CorgiError("topic-frozen")

    def _append(
        self, number: GroupId, batch: bytes, timeout_s: float, guards: _Items = (), records: _Items = ()
    ) -> Future[Outcome]:
        body = encode_data([(CHECKPOINTS, int(number), batch)], guards, records)
        return write(self._host, number, CommandKind.DATA, body, timeout_s=timeout_s, fence=Unfenced.REQUEST)

    async def _forget(self, term: Term, name: str, version: int, timeout_s: float) -> None:
        await self._terms.write(term, name, None, version, timeout_s)
        group = term.groups.get(name)
        if group is not None and not group.members:
            del term.groups[name]  # if a member has joined since, the record is written again
        self._classic.drop(term, name)


def check_no_workers(host: ServiceHost, name: str, sets: Mapping[GroupId, Sequence[SettledIn]]) -> None:
    """Raise "group-not-empty" if a set has workers. Its leader then times their sessions, so that dead ones expire."""
    occupied = [(number, one) for number, rows in sets.items() for one in rows if one.workers]
    for number, one in occupied:
        probe = encode_settlement(SettledKey(name, one.topic, one.partition), SESSION_PROBE, host.wall_ms())
        body = encode_data([(CHECKPOINTS, int(number), probe)])
        host.submit(number, CommandKind.DATA, body, lambda _: None, timeout_s=SUBMIT_TIMEOUT_S, fence=Unfenced.GUARDED)
    if occupied:
        raise CorgiError("group-not-empty", f"the consumer group {name!r} still has workers")


def _check_unlocked(partitions: Iterable[PartitionCursors]) -> None:
    if any(one.locked for one in partitions):
        raise CorgiError("transaction-in-progress", "an open transaction has locked an offset of the consumer group")


def _check_in_range(units: Iterable[tuple[GroupId, Unit, Offset]], partitions: Iterable[PartitionCursors]) -> None:
    ends = {(one.topic, one.partition): one.end for one in partitions}
    for _, (topic, partition, _), offset in units:
        end = ends.get((topic, partition), offset)
        if offset > end:
            raise CorgiError("offset-out-of-range", f"partition {partition} ends at {end}, before offset {offset}")


def _reset_moves(
    group: ConsumerGroup, places: GroupProgress, units: Iterable[tuple[GroupId, Unit, Offset]]
) -> Iterator[_Move]:
    epochs = {key: cursor.owner_epoch for _, key, cursor in places.cursors()}
    for number, unit, offset in units:
        key = CursorKey(group.name, *unit)
        epoch = max(epochs.get(key, 0), group.owner_epoch(unit)) + 1
        yield _Move(number, key, epoch, CheckpointRecord(epoch, "", offset, (), "", True))
