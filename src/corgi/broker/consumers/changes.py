"""The checks before a consumer group is deleted or reset, and the writes of a deletion, on the coordinator.

Every reason for a refusal is checked before the first write. ``deletions`` and ``resets`` order the steps.

A deletion first revokes each unit with an OWNER command that has no member and the next owner epoch, and then deletes
its cursor. A concurrent transfer makes that fail, so a unit is never left half changed.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, Offset, TopicId
from corgi.broker.consumers.classic.groups import ClassicGroups
from corgi.broker.consumers.coordinator import Coordinator
from corgi.broker.consumers.owners import QUERY_S, SUBMIT_TIMEOUT_S, cursor_queries
from corgi.broker.consumers.queries import CURSORS, RESET_NUMBERS, SETTLED, GroupProgress, PartitionCursors, SettledIn
from corgi.broker.consumers.records import Position, StoredReset, share_settings_key
from corgi.broker.consumers.share_groups import ShareGroups
from corgi.broker.consumers.terms import Term, Terms
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future, all_done
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.standby import check_own_group
from corgi.broker.service.steps import in_steps
from corgi.broker.service.tasks import NoClient
from corgi.broker.service.waits import barrier, stepwise, write
from corgi.core.state.commands import Owner, guard_group_at
from corgi.core.state.consumers.consumer_groups import ABSENT, fence_key
from corgi.core.state.consumers.cursors import NO_RESET, CursorKey, encode_checkpoint
from corgi.core.state.outcomes import Outcome
from corgi.core.state.queues.settled_sets import SESSION_PROBE
from corgi.core.state.queues.settlement_records import SettledKey, encode_settlement
from corgi.wire.group_bounds import DATABASE_NOTE

COMMANDS_COST = 3  # step cost of the two commands per unit

Items = Sequence[tuple[int, bytes]]  # the guards or the records of a command


class _Move(NamedTuple):
    """The deletion of one cursor, under a new owner epoch."""

    group: GroupId
    key: CursorKey
    owner_epoch: int


async def all_applied(commands: Iterable[Future[Any]]) -> None:
    """Wait for commands. A fencing error is retryable, since an earlier coordinator's late transfer may cause it."""
    try:
        await all_done(commands)
    except CorgiError as error:
        if error.code == "consumer-fenced":
            raise CorgiError("unsettled", error.message) from None
        raise


class GroupChanges:
    """Checks and erases groups that this node coordinates."""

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

    async def delete_if_unused(self, name: str, version: int) -> bool:
        """Delete this version of a group's record and return True, unless the group has members or progress."""
        await self._terms.attend(name, NoClient())
        places = await self._coordinator.query_progress(None, name)
        term = self._terms.begun(name)
        group = term.groups.get(name)
        coordinated = term.classic.get(name)
        native = name in term.saving or name in term.resets or (group is not None and (group.members or group.unsaved))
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
        if term.owners.is_transferring(name) or name in term.resets:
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
        await stepwise(self._host, in_steps(moves, partial(self._move, term, commands, timeout_s)))
        await all_applied(commands)
        term.owners.ended(name)
        await self._forget(term, name, version, timeout_s)

    async def plan_reset(self, name: str, wanted: Sequence[Position], token: str, timeout_s: float) -> StoredReset:
        """Return the record of a reset, without writing anything.

        Raises "group-not-empty", "unsettled", the errors of ``Coordinator.group`` and of the router, and the error with
        which a partition would refuse it.
        """
        numbers = {(topic, partition): self._router.to_write(topic, partition).group for topic, partition, _ in wanted}
        reset_number = await self._next_reset_number(name, set(numbers.values()), min(timeout_s, QUERY_S))
        asked = cursor_queries(self._router.topics, name, [(*place, 0) for place in numbers])
        partitions = await self._queries.query(None, CURSORS, asked, min(timeout_s, QUERY_S))
        partitions.check()
        places = await self._coordinator.query_progress(None, name)
        self._terms.check_not_fenced(name)
        group = self._coordinator.group(name, places)
        coordinated = self._classic.find(self._terms.of(name), name)
        if coordinated is not None and coordinated.occupied:
            text = f"the consumer group {name!r} has classic Kafka members, running or not yet timed out"
            raise CorgiError("group-not-empty", text, hint="stop them first; they will resume from the new offsets")
        settling = {one.topic for one in places.sets.all() if not one.unstarted}
        subscribing = {key.topic for _, key, _ in places.cursors()}
        cursors: list[Position] = []
        sets: list[Position] = []
        for (topic, partition), offset in {(topic, partition): offset for topic, partition, offset in wanted}.items():
            has_set, has_cursors = topic in settling, topic in subscribing
            found = self._router.topics.by_id.get(topic)
            if not (has_set or has_cursors) and found is not None and found.settings.queues:
                # Starting both kinds of consumer would admit both, so the group's other topics decide.
                has_set = bool(settling) or name in found.settings.named_groups
            if has_set:
                sets.append((topic, partition, offset))
            if has_cursors or not has_set:
                cursors.append((topic, partition, offset))
        self._check_own([(numbers[one[:2]], SettledKey(name, *one[:2])) for one in sets])
        self._check_not_frozen([topic for topic, _ in numbers])
        _check_unlocked(partitions.all())
        _check_not_in_database(name, partitions.all())
        _check_in_range(cursors, partitions.all())
        timeout_ms = round(timeout_s * 1000)
        return StoredReset(name, reset_number, token, timeout_ms, max(group.slices, 1), tuple(cursors), tuple(sets))

    async def _next_reset_number(self, name: str, groups: Collection[GroupId], timeout_s: float) -> int:
        """Return a number above all that these Paxos groups have stored.

        The home cannot count, because an accepted loss or a recovery may have removed its latest records.
        """
        self._terms.begun(name)
        stored = await self._queries.query(None, RESET_NUMBERS, dict.fromkeys(sorted(groups), name), timeout_s)
        stored.check()
        return max(stored.all(), default=NO_RESET) + 1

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
        moves = {key: _Move(number, key, cursor.owner_epoch + 1) for number, key, cursor in places.cursors()}
        for unit, epoch in term.owners.highest_epochs(name).items():
            key = CursorKey(name, *unit)
            if key not in moves or moves[key].owner_epoch <= epoch:
                moves[key] = _Move(self._router.topics.group_of(key.topic, key.partition), key, epoch + 1)
        return list(moves.values())

    def _move(self, term: Term, commands: list[Future[Any]], timeout_s: float, move: _Move) -> int:
        """Revoke a unit and delete its cursor, and add both to ``commands``. Return the cost in a step."""
        owner = Owner(*move.key, move.owner_epoch, "", beside_pending=True)
        commands.append(self._host.driver.start(term.owners.transfer(move.group, owner, timeout_s)))
        commands.append(self._append(move.group, encode_checkpoint(move.key, None, self._host.wall_ms()), timeout_s))
        return COMMANDS_COST

    def _check_own(self, sets: Sequence[tuple[GroupId, SettledKey]]) -> None:
        """Raise "topic-mirrored" if a mirror copies one of these settled sets."""
        for number, key in sets:
            if (topic := self._router.topics.by_id.get(key.topic)) is not None:
                check_own_group(self._host.groups[number], key, topic.config)

    def _check_not_frozen(self, topics: Iterable[TopicId]) -> None:
        for topic in map(self._router.topics.by_id.get, topics):
            if topic is not None and topic.settings.is_frozen:
                raise CorgiError("topic-frozen")

    def _append(self, number: GroupId, batch: bytes, timeout_s: float, guards: Items = ()) -> Future[Outcome]:
        body = encode_data([(CHECKPOINTS, int(number), batch)], guards)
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


def _check_not_in_database(name: str, partitions: Iterable[PartitionCursors]) -> None:
    """Refuse a reset that the consumers would ignore. The message has the remedy, because hints are not sent."""
    if any(cursor.metadata.startswith(DATABASE_NOTE) for one in partitions for cursor in one.cursors.values()):
        raise CorgiError(
            "invalid-argument",
            f"the consumer group {name!r} keeps its offsets in a database, so a reset would have no effect; "
            "stop its consumers, and call Database.set_offset",
        )


def _check_in_range(positions: Iterable[Position], partitions: Iterable[PartitionCursors]) -> None:
    ends = {(one.topic, one.partition): one.end for one in partitions}
    for topic, partition, offset in positions:
        end = ends.get((topic, partition), offset)
        if offset > end:
            raise CorgiError("offset-out-of-range", f"partition {partition} ends at {end}, before offset {offset}")
