"""Committed offsets of Kafka consumers. They are the cursors of native consumers, slice 0 of each partition.

The coordinator checks a commit, and it is fenced again when it is applied: it names the member and the owner epoch of
its generation. If the cursor does not name them yet, the unit is claimed first. KIP-848 members commit for the units
that they hold, and claim nothing. A client that is not a member may commit while the group is empty, and the cursor
then has no owner. Unlike native checkpoints, these offsets may move backwards.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import BY_CODE, BY_NUMBER, CONSUMER_FENCED, NOT_LEADER, OFFSET_OUT_OF_RANGE, OK, CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.classic.claims import claim_epoch, generation_of, owns
from corgi.broker.consumers.classic.groups import ClassicGroups
from corgi.broker.consumers.classic.member import Fault
from corgi.broker.consumers.group import ConsumerGroup
from corgi.broker.consumers.protocol import TYPE, partitions_assigned, topics_wanted
from corgi.broker.consumers.queries import CURSORS, CursorsOf, Partition, PartitionCursors
from corgi.broker.consumers.terms import CoordinatedGroup, Term
from corgi.broker.service.all_of import AllOf
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.steps import for_client
from corgi.state.commands import Owner
from corgi.state.cursors import METADATA_MAX, NEW, CheckpointRecord, Cursor, CursorKey, encode_checkpoint
from corgi.state.outcomes import Outcome

ATTEMPTS_MAX = 3  # attempts at a claim that races with another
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
    """A committed offset, or -1 if there is none. ``unstable``: a transaction or claim may still move it."""

    offset: int
    leader_epoch: int
    metadata: str
    unstable: bool


OnOwnerships = Callable[[Mapping[Unit, CursorOwnership | int]], None]


class ClassicCommits:
    """Commits and fetches offsets for Kafka's protocol."""

    def __init__(self, host: ServiceHost, router: PartitionRouter, queries: Queries, groups: ClassicGroups) -> None:
        self._host = host
        self._router = router
        self._queries = queries
        self._groups = groups

    # -- committing ----------------------------------------------------------------------------------------------------

    def commit(
        self,
        client: ClientSession,
        who: Committer,
        entries: Sequence[Entry],
        patience_s: float,
        done: Callable[[list[int]], None],
    ) -> None:
        """Commit offsets. ``done`` receives an error number for each entry."""
        errors = [_fault(entry) for entry in entries]
        places = {(one.topic, one.partition, 0): place for place, one in enumerate(entries) if not errors[place]}

        def record_of(place: int, ownership: CursorOwnership) -> CheckpointRecord:
            entry = entries[place]
            return CheckpointRecord(
                *ownership, entry.offset, (), entry.metadata, reset=True,
                leader_epoch=max(entry.leader_epoch, -1), beyond=True,
            )  # fmt: skip

        self._move(client, who, places, errors, record_of, patience_s, done)

    def forget(
        self,
        client: ClientSession,
        who: Committer,
        units: Sequence[Unit],
        patience_s: float,
        done: Callable[[list[int]], None],
    ) -> None:
        """Delete cursors. ``done`` receives an error number for each unit: "unknown-member" if its topic is in use."""
        who = who._replace(deleting=True)
        places = {unit: place for place, unit in enumerate(units)}
        self._move(client, who, places, [OK] * len(units), lambda place, ownership: None, patience_s, done)

    def _move(
        self,
        client: ClientSession,
        who: Committer,
        places: Mapping[Unit, int],
        errors: list[int],
        record_of: Callable[[int, CursorOwnership], CheckpointRecord | None],
        patience_s: float,
        done: Callable[[list[int]], None],
        attempts: int = MOVES_MAX,
    ) -> None:
        """Append a record for each unit (None deletes the cursor), and store failures in ``errors`` at its index."""

        def on_result(ownerships: Mapping[Unit, CursorOwnership | int]) -> None:
            appends: dict[GroupId, list[tuple[int, bytes]]] = {}
            ending: list[Unit] = []
            now_ms = self._host.wall_ms()
            for unit, place in places.items():
                ownership = ownerships[unit]
                if isinstance(ownership, int):
                    errors[place] = ownership
                    continue
                try:
                    group = self._router.to_write(unit[0], unit[1]).group
                except CorgiError as error:  # the topic was deleted while other units were claimed
                    errors[place] = error.kind.number
                    continue
                record = record_of(place, ownership)
                if record is None:
                    ending.append(unit)
                batch = encode_checkpoint(CursorKey(who.group, *unit), record, now_ms)
                appends.setdefault(group, []).append((place, batch))
            self._append(appends, errors, patience_s, lambda: appended(ending))

        def appended(ending: list[Unit]) -> None:
            owners = self._groups.owners(who.group)
            if owners is not None:
                owners.ended(who.group, [unit for unit in ending if not errors[places[unit]]])
            fenced = {unit: place for unit, place in places.items() if errors[place] == CONSUMER_FENCED}
            if not fenced or attempts <= 1:
                done(self._client_errors(who, errors))
                return

            def again() -> None:
                for place in fenced.values():
                    errors[place] = OK
                self._move(client, who, fenced, errors, record_of, patience_s, done, attempts - 1)

            self.refresh_owners(who.group, list(fenced), again)

        self.ownerships(client, who, list(places), patience_s, on_result)

    def refresh_owners(self, name: str, units: Sequence[Unit], then: Callable[[], None]) -> None:
        """Query the owners of cursors that turned out to differ from this node's view, then call ``then``."""
        owners = self._groups.owners(name)
        if owners is None:
            then()  # no longer the coordinator; the caller's next step reports that
        else:
            owners.refresh(name, units, lambda _: then())

    def _client_errors(self, who: Committer, errors: list[int]) -> list[int]:
        """Give a KIP-848 member that races with a reassignment the same error as it would get afterwards."""
        if not who.member or not self._groups.shares_natively(who.group):
            return errors
        return [UNKNOWN_MEMBER if error == CONSUMER_FENCED else error for error in errors]

    def ownerships(
        self, client: ClientSession, who: Committer, units: Sequence[Unit], patience_s: float, done: OnOwnerships
    ) -> None:
        """Pass ``done`` a CursorOwnership or an error number for each unit, claiming units where necessary.

        All units fail together with "not-leader", "unknown-member", "instance-fenced", "generation-over",
        "member-epoch-over" or "rebalancing".
        """

        def refused(error: int) -> None:
            done(dict.fromkeys(units, error))

        def go(term: Term) -> None:
            coordinated = self._groups.find(term, who.group)
            native = term.groups.get(who.group) if coordinated is None and who.member else None
            if native is not None:
                native.check_member(who.member, who.generation)
            fault = self._check_committer(term, coordinated, who) if native is None else OK
            if fault:
                refused(fault)
            else:
                self._claim(_Ownerships(who, term, coordinated, native, done), list(units), patience_s)

        self._groups.at(client, who.group, go, refused)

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
            return Fault.UNKNOWN_MEMBER
        if any(slice_ for _, _, slice_ in term.owners.of(who.group)):
            return Fault.INCONSISTENT_PROTOCOL
        return OK

    def _claim(self, ownerships: _Ownerships, units: list[Unit], patience_s: float) -> None:
        """Resolve the ownership of each unit. Claim those that the committer does not own, then resolve those again."""
        ownerships.attempts += 1
        owners, name = ownerships.term.owners, ownerships.who.group
        claims: list[tuple[Unit, GroupId, int]] = []
        in_use = self._topics_in_use(ownerships.term, name) if ownerships.who.deleting else ()
        for unit in units:
            if unit[0] in in_use:  # checked before each claim, because a member may have subscribed since the last
                ownerships.found[unit] = UNKNOWN_MEMBER
                continue
            try:
                group = self._router.to_write(unit[0], unit[1]).group
                epoch = ownerships.resolve(unit, owners.get(name, unit))
            except CorgiError as error:
                ownerships.found[unit] = error.kind.number
                continue
            if epoch:
                claims.append((unit, group, epoch))
        if not claims:
            ownerships.done(ownerships.found)
            return
        left = len(claims)
        again: list[Unit] = []

        def ended(unit: Unit, error: int) -> None:
            nonlocal left
            if error in (OK, CONSUMER_FENCED) and ownerships.attempts < ATTEMPTS_MAX:
                again.append(unit)
            else:
                ownerships.found[unit] = error or CONSUMER_FENCED
            left -= 1
            if left:
                return
            if ownerships.term.ended:
                ownerships.found.update(dict.fromkeys(again, NOT_LEADER))
                again.clear()
            self._claim(ownerships, again, patience_s)

        for unit, group, epoch in claims:
            owner = Owner(name, *unit, epoch, ownerships.who.member)
            owners.claim(group, owner, patience_s, partial(ended, unit))

    def _topics_in_use(self, term: Term, name: str) -> set[TopicId]:
        """Return the topics to which a member of the group subscribes, or of which it still has a partition."""
        coordinated, native = term.classic.get(name), term.groups.get(name)
        names: set[str] = set()
        held: set[TopicId] = set()
        for classic in () if coordinated is None else coordinated.group.members.values():
            names.update(*[topics_wanted(subscription) for _, subscription in classic.protocols])
            names.update([topic for topic, _ in partitions_assigned(classic.assignment)])
        for member in () if native is None else native.members.values():
            names.update(member.stored.topics)
            held.update([topic for topic, _, _ in member.shown])
        return held | {found.topic for one in names if (found := self._router.topics.get(one)) is not None}

    def _append(
        self,
        appends: Mapping[GroupId, list[tuple[int, bytes]]],
        errors: list[int],
        patience_s: float,
        done: Callable[[], None],
    ) -> None:
        parts = [
            (group, batches[at : at + ENTRIES_PER_COMMAND])
            for group, batches in appends.items()
            for at in range(0, len(batches), ENTRIES_PER_COMMAND)
        ]
        count = AllOf(len(parts), lambda error, text: done())
        for group, batches in parts:

            def applied(outcome: Outcome, batches: list[tuple[int, bytes]] = batches) -> None:
                for i, (place, _) in enumerate(batches):
                    errors[place] = outcome.appends[i].error if outcome.appends else outcome.error
                count.ended(outcome)

            body = encode_data([(CHECKPOINTS, int(group), batch) for _, batch in batches])
            self._host.submit(group, CommandKind.DATA, body, applied, timeout_s=patience_s, fence=Unfenced.GUARDED)

    # -- reading --------------------------------------------------------------------------------------------------

    def fetch(
        self,
        client: ClientSession,
        name: str,
        units: Sequence[tuple[TopicId, int]] | None,
        patience_s: float,
        done: Callable[[int, dict[tuple[TopicId, int], Found]], None],
        member: str = "",
        epoch: int = -1,
    ) -> None:
        """Fetch the committed offsets of these partitions (None for all), confirmed through the log.

        Partitions that do not exist are left out. If the client gives its ``member`` and ``epoch``, the request may
        fail with "unknown-member" or "member-epoch-over".
        """

        def refused(error: int) -> None:
            done(error, {})

        def go(term: Term) -> None:
            native = term.groups.get(name) if member and epoch >= 0 else None
            if native is not None:
                native.check_member(member, epoch)

            def on_result(found: QueryResults[PartitionCursors]) -> None:
                if found.errors or term.ended:
                    done(found.error or NOT_LEADER, {})
                else:
                    self._find(client, term, name, found, lambda them: done(OK, them))

            if units is None:
                self._queries.ask_all(client, CURSORS, CursorsOf(name, elsewhere=True), patience_s, on_result)
            else:
                asked = {group: CursorsOf(name, tuple(some)) for group, some in self._by_group(units).items()}
                self._queries.ask(client, CURSORS, asked, patience_s, on_result)

        self._groups.at(client, name, go, refused)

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

    def _find(
        self,
        client: ClientSession,
        term: Term,
        name: str,
        results: QueryResults[PartitionCursors],
        then: Callable[[dict[Partition, Found]], None],
    ) -> None:
        coordinated = self._groups.find(term, name)
        left = coordinated.claims.left if coordinated is not None else {}
        found: dict[Partition, Found] = {}

        def add(one: PartitionCursors) -> None:
            if self._router.exists(one.topic):
                moving = one.held or any((one.topic, one.partition, slice_) in left for slice_ in one.cursors)
                checkpoint = _of_slices(one.cursors or {0: NEW}, unstable=bool(moving))
                if checkpoint.offset >= 0 or checkpoint.unstable:  # the first commit may be under way
                    found[one.topic, one.partition] = checkpoint

        self._host.steps.run(for_client(client, results.all(), add, lambda: then(found)))


class _Ownerships:
    """The state of one ``ownerships`` call."""

    def __init__(
        self,
        who: Committer,
        term: Term,
        coordinated: CoordinatedGroup | None,
        native: ConsumerGroup | None,
        done: OnOwnerships,
    ) -> None:
        """``native`` is the group if ``who`` is a KIP-848 member."""
        self.who = who
        self.term = term
        self.coordinated = coordinated
        self.native = native
        self.done = done
        self.attempts = 0
        self.found: dict[Unit, CursorOwnership | int] = {}

    def resolve(self, unit: Unit, cursor: Cursor) -> int:
        """Return the epoch with which to claim the unit, or 0 if no claim is needed.

        Raises "generation-over", and the errors of ``ConsumerGroup.check_move``.
        """
        who = self.who
        if self.native is not None:
            self.native.check_move(who.member, who.generation, unit, cursor)
            self.found[unit] = CursorOwnership(cursor.owner_epoch, cursor.member)
            return 0
        if who.member:
            if owns(cursor, who.member, who.generation):
                self.found[unit] = CursorOwnership(cursor.owner_epoch, cursor.member)
                return 0
            return claim_epoch(cursor, who.generation)
        if not cursor.member or who.in_transaction:  # an old transactional client keeps the current owner
            self.found[unit] = CursorOwnership(cursor.owner_epoch, cursor.member)
            return 0
        generation = (
            self.coordinated.group.generation if self.coordinated is not None else generation_of(cursor.owner_epoch)
        )
        return claim_epoch(cursor, generation)


def _fault(entry: Entry) -> int:
    if len(entry.metadata) > METADATA_MAX:
        return BY_CODE["metadata-too-large"].number
    return OK if entry.offset >= 0 else OFFSET_OUT_OF_RANGE


def _of_slices(cursors: Mapping[int, Cursor], *, unstable: bool) -> Found:
    """Return a partition's checkpoint. If native consumers split it into slices, return the lowest one."""
    least: Cursor = min((cursors.get(number, NEW) for number in range(max(cursors) + 1)), key=lambda one: one.offset)
    return Found(least.offset, least.leader_epoch, least.metadata, unstable)
