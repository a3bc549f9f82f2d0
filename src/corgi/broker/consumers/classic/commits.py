"""Committed offsets of Kafka consumers. They are the cursors of native consumers, slice 0 of each partition.

The coordinator checks a commit, and it is fenced again when it is applied: it names the member and the owner epoch of
its generation. If the cursor does not name them yet, the unit is transferred first. KIP-848 members commit for the
units that they hold, and transfer nothing. A client that is not a member may commit while the group is empty, and the
cursor then has no owner. Unlike native checkpoints, these offsets may move backwards, and they may
be negative.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import (
    BY_CODE,
    BY_NUMBER,
    CONSUMER_FENCED,
    NOT_LEADER,
    OK,
    UNSETTLED,
    CorgiError,
    InvariantError,
    error_from_number,
)
from corgi.base.ids import CHECKPOINTS, GroupId, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.classic.groups import ClassicGroups
from corgi.broker.consumers.classic.member import Fault
from corgi.broker.consumers.classic.transfers import generation_of, owns, transfer_epoch
from corgi.broker.consumers.group import ConsumerGroup
from corgi.broker.consumers.protocol import TYPE, partitions_assigned, topics_wanted_by_any
from corgi.broker.consumers.queries import CURSORS, CursorsOf, Partition, PartitionCursors
from corgi.broker.consumers.terms import CoordinatedGroup, Term, Terms
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.waits import error_number_of, for_each, submit
from corgi.core.state.commands import Owner
from corgi.core.state.consumers.cursors import METADATA_MAX, NEW, CheckpointRecord, Cursor, CursorKey, encode_checkpoint

ATTEMPTS_MAX = 3  # attempts at a transfer that races with another
MOVES_MAX = 2  # attempts at a commit whose cursor turns out to have another owner
ENTRIES_PER_COMMAND = 256
UNKNOWN_MEMBER = BY_CODE["unknown-member"].number


class Committer(NamedTuple):
    """The client that commits: a member in a generation or member epoch, or a non-member (no id, generation -1).

    With ``in_transaction``, the offsets move when a transaction commits. Old clients do not identify themselves then.
    With ``deleting``, a non-member deletes offsets, which it may do for the topics that no member reads.
    """

    group: str
    member: str
    instance: str
    generation: int
    in_transaction: bool = False
    deleting: bool = False


class Entry(NamedTuple):
    topic: TopicId
    partition: int
    offset: int
    leader_epoch: int
    metadata: str


class CursorOwnership(NamedTuple):
    """The owner of a cursor, which a commit must name."""

    owner_epoch: int
    member: str


class Found(NamedTuple):
    """An offset as it was committed, or -1 without ``is_committed``.

    ``unstable``: a transaction or transfer may still move it.
    """

    offset: int
    leader_epoch: int
    metadata: str
    unstable: bool
    is_committed: bool = False


Ownerships = dict[Unit, CursorOwnership | int]  # or an error number
RecordOf = Callable[[int, CursorOwnership], CheckpointRecord | None]  # by an entry's index; None deletes it


class ClassicCommits:
    """Commits and fetches offsets for Kafka's protocol."""

    def __init__(
        self, host: ServiceHost, router: PartitionRouter, queries: Queries, terms: Terms, groups: ClassicGroups
    ) -> None:
        self._terms = terms
        self._host = host
        self._router = router
        self._queries = queries
        self._groups = groups

    # -- committing ----------------------------------------------------------------------------------------------------

    async def commit(
        self, client: ClientSession, who: Committer, entries: Sequence[Entry], patience_s: float
    ) -> list[int]:
        """Commit offsets, and return an error number for each entry."""
        errors = [self.fault_of(entry) for entry in entries]
        places = {(entry.topic, entry.partition, 0): i for i, entry in enumerate(entries) if not errors[i]}

        def record_of(place: int, ownership: CursorOwnership) -> CheckpointRecord:
            entry = entries[place]
            return CheckpointRecord(
                *ownership, entry.offset, (), entry.metadata, reset=True,
                leader_epoch=max(entry.leader_epoch, -1), beyond=True,
            )  # fmt: skip

        return await self._move(client, who, places, errors, record_of, patience_s)

    def fault_of(self, entry: Entry) -> int:
        """Return the error number with which an entry is refused, whoever commits it, or 0."""
        if len(entry.metadata) > METADATA_MAX:
            return BY_CODE["metadata-too-large"].number
        if entry.offset >= 0:
            return OK
        try:
            self._router.to_write(entry.topic, entry.partition)
        except CorgiError as error:
            return error.kind.number
        return OK

    async def forget(
        self, client: ClientSession, who: Committer, units: Sequence[Unit], patience_s: float
    ) -> list[int]:
        """Delete cursors, and return an error number for each unit: "unknown-member" if its topic is in use."""
        who = who._replace(deleting=True)
        places = {unit: place for place, unit in enumerate(units)}
        return await self._move(client, who, places, [OK] * len(units), lambda place, ownership: None, patience_s)

    async def _move(
        self,
        client: ClientSession,
        who: Committer,
        places: Mapping[Unit, int],
        errors: list[int],
        record_of: RecordOf,
        patience_s: float,
    ) -> list[int]:
        """Append a record for each unit, and store failures in ``errors`` at its index."""
        for attempt in range(1, MOVES_MAX + 1):
            ownerships = await self.ownerships(client, who, list(places), patience_s)
            appends, deleted = self._appends(who.group, places, ownerships, errors, record_of)
            await self._append(appends, errors, patience_s)
            owners = self._groups.owners(who.group)
            if owners is not None:
                owners.ended(who.group, [unit for unit in deleted if not errors[places[unit]]])
            places = {unit: place for unit, place in places.items() if errors[place] == CONSUMER_FENCED}
            if not places or attempt == MOVES_MAX:
                break
            await self.refresh_owners(who.group, list(places))
            for place in places.values():
                errors[place] = OK
        return self._client_errors(who, errors)

    def _appends(
        self, name: str, places: Mapping[Unit, int], ownerships: Ownerships, errors: list[int], record_of: RecordOf
    ) -> tuple[dict[GroupId, list[tuple[int, bytes]]], list[Unit]]:
        """Return each Paxos group's batches with their indexes in ``errors``, and the units that they delete."""
        appends: dict[GroupId, list[tuple[int, bytes]]] = {}
        deleted: list[Unit] = []
        now_ms = self._host.wall_ms()
        for unit, place in places.items():
            topic, partition, _ = unit
            ownership = ownerships[unit]
            if isinstance(ownership, int):
                errors[place] = ownership
                continue
            try:
                group = self._router.to_write(topic, partition).group
            except CorgiError as error:  # the topic was deleted while other units were transferred
                errors[place] = error.kind.number
                continue
            record = record_of(place, ownership)
            if record is None:
                deleted.append(unit)
            appends.setdefault(group, []).append((place, encode_checkpoint(CursorKey(name, *unit), record, now_ms)))
        return appends, deleted

    async def refresh_owners(self, name: str, units: Sequence[Unit]) -> None:
        """Query the owners of cursors that turned out to differ from this node's view."""
        owners = self._groups.owners(name)
        if owners is not None:  # otherwise this node is no longer the coordinator, which the caller's next step reports
            await owners.refresh(name, units)

    def _client_errors(self, who: Committer, errors: list[int]) -> list[int]:
        """Give a KIP-848 member that races with a reassignment the same error as it would get afterwards."""
        if not who.member or not self._groups.shares_natively(who.group):
            return errors
        return [UNKNOWN_MEMBER if error == CONSUMER_FENCED else error for error in errors]

    async def ownerships(
        self, client: ClientSession, who: Committer, units: Sequence[Unit], patience_s: float
    ) -> Ownerships:
        """Return a CursorOwnership or an error number for each unit, transferring units where necessary.

        All units fail together with "not-leader", "unknown-member", "instance-fenced", "generation-over",
        "member-epoch-over", "unsettled" or "rebalancing".
        """
        try:
            term = await self._attend(client, who.group, who.member if who.generation >= 0 else "")
            resolver = self._resolver(term, who)
        except InvariantError:
            raise
        except CorgiError as error:
            return dict.fromkeys(units, error.kind.number)
        for attempt in range(1, ATTEMPTS_MAX + 1):
            transfers = self._transfer(resolver, units, patience_s)
            if not transfers:
                break
            units = []
            for unit, transfer in transfers.items():
                number = await error_number_of(transfer)
                if number in (OK, CONSUMER_FENCED) and attempt < ATTEMPTS_MAX:
                    units.append(unit)
                else:
                    resolver.ownerships[unit] = number or CONSUMER_FENCED
            if resolver.term.ended:
                resolver.ownerships.update(dict.fromkeys(units, NOT_LEADER))
                break
        return resolver.ownerships

    def _attend(self, client: ClientSession, name: str, member: str) -> Awaitable[Term]:
        """Wait for the group's term. A non-member also waits for resets, since no owner epoch fences it."""
        if member:
            return self._terms.attend(name, client)
        return self._terms.attend_after_resets(name, client)

    def _resolver(self, term: Term, who: Committer) -> _Resolver:
        """Raises CorgiError if the committer may commit nothing."""
        coordinated = self._groups.find(term, who.group)
        group = term.groups.get(who.group) if coordinated is None else coordinated.group
        if who.generation < 0 and (group is None or not group.members):  # a client that has left may keep its IDs
            who = who._replace(member="", instance="")
        native = term.groups.get(who.group) if coordinated is None and who.member else None
        if native is not None:
            native.check_member(who.member, who.generation)
            if who.in_transaction and native.members[who.member].epochs is None:
                raise CorgiError("unsettled", "only the member's next heartbeat shows whether this epoch is stale")
        elif fault := self._check_committer(term, coordinated, who):
            raise error_from_number(fault)
        return _Resolver(who, term, coordinated, native)

    def _check_committer(self, term: Term, coordinated: CoordinatedGroup | None, who: Committer) -> int:
        if coordinated is not None and who.deleting:
            readable = coordinated.group.protocol_type == TYPE or not coordinated.group.members
            return OK if readable else BY_CODE["group-not-empty"].number
        if coordinated is not None:
            now = self._host.clock.now()
            return coordinated.group.may_commit(
                who.member, who.instance, who.generation, now, in_transaction=who.in_transaction
            )
        if who.member or who.instance or who.generation >= 0:
            return Fault.UNKNOWN_MEMBER
        native = term.groups.get(who.group)
        if native is not None and native.members and not who.deleting:
            return _check_anonymous_producer(native) if who.in_transaction else Fault.UNKNOWN_MEMBER
        if any(slice_ for _, _, slice_ in term.owners.of(who.group)):
            return Fault.INCONSISTENT_PROTOCOL
        return OK

    def _transfer(self, resolver: _Resolver, units: Sequence[Unit], patience_s: float) -> dict[Unit, Future[None]]:
        """Resolve the ownership of each unit, and start the transfers of those that the committer does not own."""
        owners = resolver.term.owners
        name = resolver.who.group
        transfers: dict[Unit, Future[None]] = {}
        in_use = self._topics_in_use(resolver.term, name) if resolver.who.deleting else ()
        for unit in units:
            topic, partition, _ = unit
            if topic in in_use:  # checked before each transfer, because a member may have subscribed since the last
                resolver.ownerships[unit] = UNKNOWN_MEMBER
                continue
            try:
                group = self._router.to_write(topic, partition).group
                epoch = resolver.resolve(unit, owners.get(name, unit))
            except CorgiError as error:
                resolver.ownerships[unit] = error.kind.number
                continue
            if epoch:
                owner = Owner(name, *unit, epoch, resolver.who.member, beside_pending=True)
                transfers[unit] = self._host.driver.start(owners.transfer(group, owner, patience_s))
        return transfers

    def _topics_in_use(self, term: Term, name: str) -> set[TopicId]:
        """Return the topics to which a member of the group subscribes, or of which it still has a partition."""
        coordinated = term.classic.get(name)
        native = term.groups.get(name)
        names: set[str] = set()
        held: set[TopicId] = set()
        if coordinated is not None:
            names.update(topics_wanted_by_any(coordinated.group.size.subscriptions))
        for classic in () if coordinated is None else coordinated.group.members.values():
            names.update([topic for topic, _ in partitions_assigned(classic.assignment)])
        if native is not None:
            names.update(native.topics())
        for member in () if native is None else native.members.values():
            held.update([topic for topic, _, _ in member.shown])
        return held | {found.topic for one in names if (found := self._router.topics.get(one)) is not None}

    async def _append(
        self, appends: Mapping[GroupId, list[tuple[int, bytes]]], errors: list[int], patience_s: float
    ) -> None:
        commands = []
        for group, of_group in appends.items():
            for first in range(0, len(of_group), ENTRIES_PER_COMMAND):
                batches = of_group[first : first + ENTRIES_PER_COMMAND]
                body = encode_data([(CHECKPOINTS, int(group), batch) for _, batch in batches])
                command = submit(
                    self._host, group, CommandKind.DATA, body, timeout_s=patience_s, fence=Unfenced.GUARDED
                )
                commands.append((command, batches))
        for command, batches in commands:
            outcome = await command
            for i, (place, _) in enumerate(batches):
                errors[place] = outcome.appends[i].error if outcome.appends else outcome.error

    # -- reading --------------------------------------------------------------------------------------------------

    async def fetch(
        self,
        client: ClientSession,
        name: str,
        units: Sequence[tuple[TopicId, int]] | None,
        patience_s: float,
        member: str = "",
        epoch: int = -1,
    ) -> dict[Partition, Found]:
        """Fetch the committed offsets of these partitions (None for all), confirmed through the log.

        Partitions that do not exist are left out. If the client gives its ``member`` and ``epoch``, the request may
        fail with "unknown-member" or "member-epoch-over".
        """
        term = await self._attend(client, name, member)
        native = term.groups.get(name) if member and epoch >= 0 else None
        if native is not None:
            native.check_member(member, epoch)
        with self._host.driver.only_while(term.refusal):
            if units is None:
                results = await self._queries.query_all(client, CURSORS, CursorsOf(name, elsewhere=True), patience_s)
            else:
                asked = {group: CursorsOf(name, tuple(some)) for group, some in self._by_group(units).items()}
                results = await self._queries.query(client, CURSORS, asked, patience_s)
        results.check()
        return await self._checkpoints(client, term, name, results)

    def _by_group(self, units: Iterable[Partition]) -> dict[GroupId, dict[Partition, None]]:
        """Group the existing partitions by Paxos group. Raises CorgiError for one that this node may not know yet."""
        groups: dict[GroupId, dict[Partition, None]] = {}
        for topic, partition in units:
            try:
                groups.setdefault(self._router.to_write(topic, partition).group, {})[topic, partition] = None
            except CorgiError as error:
                if BY_NUMBER[error.kind.number].retryable:
                    raise
        return groups

    async def _checkpoints(
        self, client: ClientSession, term: Term, name: str, results: QueryResults[PartitionCursors]
    ) -> dict[Partition, Found]:
        coordinated = self._groups.find(term, name)
        waiting = coordinated.transfers.left if coordinated is not None else {}
        checkpoints: dict[Partition, Found] = {}

        def add(row: PartitionCursors) -> None:
            if self._router.exists(row.topic):
                moving = row.locked or any((row.topic, row.partition, slice_) in waiting for slice_ in row.cursors)
                checkpoint = _of_slices(row.cursors or {0: NEW}, unstable=bool(moving))
                if checkpoint.is_committed or checkpoint.unstable:  # the first commit may be under way
                    checkpoints[row.topic, row.partition] = checkpoint

        await for_each(self._host, client, results.all(), add)
        return checkpoints


class _Resolver:
    """Decides which units a committer owns, and collects the results in ``ownerships``."""

    def __init__(
        self, who: Committer, term: Term, coordinated: CoordinatedGroup | None, native: ConsumerGroup | None
    ) -> None:
        """``native`` is the group if ``who`` is a KIP-848 member."""
        self.who = who
        self.term = term
        self.coordinated = coordinated
        self.native = native
        self.ownerships: Ownerships = {}

    def resolve(self, unit: Unit, cursor: Cursor) -> int:
        """Return the epoch with which to transfer the unit, or 0 if no transfer is needed.

        Raises "generation-over", and the errors of ``ConsumerGroup.check_move``.
        """
        who = self.who
        if self.native is not None:
            self.native.check_move(who.member, who.generation, unit, cursor)
            self.ownerships[unit] = CursorOwnership(cursor.owner_epoch, cursor.member)
            return 0
        if who.member:
            if owns(cursor, who.member, who.generation):
                self.ownerships[unit] = CursorOwnership(cursor.owner_epoch, cursor.member)
                return 0
            return transfer_epoch(cursor, who.generation)
        if not cursor.member or who.in_transaction:  # an old transactional client keeps the current owner
            self.ownerships[unit] = CursorOwnership(cursor.owner_epoch, cursor.member)
            return 0
        generation = (
            self.coordinated.group.generation if self.coordinated is not None else generation_of(cursor.owner_epoch)
        )
        return transfer_epoch(cursor, generation)


def _check_anonymous_producer(group: ConsumerGroup) -> int:
    """Return 0 if a transaction that names no member may commit. It must not move the cursors of native members."""
    others = [member for member in group.members.values() if not member.is_kafka]
    if any(member.session is not None for member in others):
        return Fault.UNKNOWN_MEMBER
    return UNSETTLED if others else OK  # this coordinator has not heard from them, so it does not know their kind


def _of_slices(cursors: Mapping[int, Cursor], *, unstable: bool) -> Found:
    """Return a partition's checkpoint. If native consumers split it into slices, return the lowest one."""
    least: Cursor = min((cursors.get(number, NEW) for number in range(max(cursors) + 1)), key=lambda one: one.offset)
    return Found(least.offset, least.leader_epoch, least.metadata, unstable, is_committed=least.version > 0)
