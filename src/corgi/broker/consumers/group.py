"""One consumer group in its coordinator's memory: the members, the target assignment, and moves in progress.

Durable state is elsewhere: the members are in the group's record in `__groups`, and each unit's owner is in its cursor.
This module has the soft state: when a member was last heard from, which units it reported, and which assignment it was
shown. It does no I/O. The coordinator asks for work (``transfers``) and reports the outcomes.

The target assignment is recomputed in short steps when members or partitions change, and no unit is transferred during
that time. Otherwise only units affected by an event are checked, at most CHECKS_MAX per event loop iteration. So
neither a plan nor a heartbeat blocks the loop, however large the group is.

Invariant: a unit is transferred to a member only if no other live member holds it, or the holder's time to release it
has run out. A member is shown a unit only while the unit's cursor names it and the record contains it.
"""

from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.ports import ClientSession
from corgi.broker.consumers.assignment import ASSIGNORS, RANGE, STEP, Unit, assigning_ranges, assigning_with_retries
from corgi.broker.consumers.first_partitions import FirstPartitions
from corgi.broker.consumers.member_epochs import MemberEpochs
from corgi.broker.consumers.record_sizes import REFERENCE_BYTES, MemberSize, RecordSize, record_bytes_max
from corgi.broker.consumers.records import StoredGroup, StoredMember, Subscription, encode_record
from corgi.core.state.consumers.cursors import Cursor
from corgi.wire.group_messages import GroupHeartbeat

FIRST_ANSWER_S = 0.25  # how long a new member's first reply may be held, so that it includes an assignment
CLOSED_GRACE_S = 3.0  # a member whose connection closes may reconnect within this time
INTERVAL_MS_MAX = 3_000  # between two heartbeats
DEAD_MEMBER_S = 600.0  # for how long the next owners of a dead member's units are told of its death
PATROL_S = 1.0
PATROL_UNITS = 100
CHECKS_MAX = 250  # units checked, and transfers started, in one iteration


class KafkaHeartbeat(GroupHeartbeat, frozen=True, array_like=True, gc=False):
    """The heartbeat of a KIP-848 member, with the fields specific to that protocol. It is never sent over the wire."""

    pattern: str = ""
    named: tuple[str, ...] = ()
    assignor: str = ""
    heartbeat_ms: int = 0
    assignment_interval_ms: int = 0


class Transfer(NamedTuple):
    unit: Unit
    owner_epoch: int
    member: str


class Member:
    """A member's soft state.

    ``serial`` identifies the assignment last shown to it. ``epochs`` is set for a KIP-848 member once this coordinator
    has heard from it. ``refusal`` is the limit that has kept it from a unit, which its next heartbeat reports.
    """

    __slots__ = (
        "closed_at", "due", "epochs", "grace_s", "heard_at", "held", "is_kafka", "joined_at", "out_of_order", "refusal",
        "replaced", "seen", "serial", "session", "shown", "size", "skips_queues", "stored",
    )  # fmt: skip

    def __init__(self, stored: StoredMember, now: float, serial: int) -> None:
        self.stored = stored
        self.size = _size_of(stored)
        self.refusal: CorgiError | None = None
        self.heard_at = self.joined_at = now
        self.closed_at: float | None = None
        self.grace_s = CLOSED_GRACE_S
        self.session: ClientSession | None = None
        self.held: frozenset[Unit] | None = None  # as last reported; None until it reports to this coordinator
        self.seen = 0  # the serial in its last heartbeat
        self.serial = serial
        self.shown: dict[Unit, int] = {}  # unit -> owner epoch
        self.due: dict[Unit, int] = {}  # the assignment to show next
        self.epochs: MemberEpochs | None = None
        self.is_kafka = False
        self.skips_queues = False
        self.out_of_order = False
        self.replaced: frozenset[str] = frozenset()  # earlier members of the same instance, whose units it inherits

    def expires_at(self) -> float:
        silent = self.heard_at + self.stored.session_ms / 1000
        if self.closed_at is None or self.stored.instance:
            return silent
        return min(silent, self.closed_at + self.grace_s)


class ConsumerGroup:
    """The state machine of one group.

    ``cursor_of`` returns a unit's cursor as this node knows it. ``serials`` returns numbers that no coordinator has
    used before.
    """

    def __init__(
        self,
        name: str,
        stored: StoredGroup | None,
        now: float,
        cursor_of: Callable[[Unit], Cursor],
        serials: Callable[[], int],
    ) -> None:
        self.name = name
        self.slices = stored.slices if stored else 0
        self.epoch = stored.epoch if stored else 0
        self.members: dict[str, Member] = {}
        self.stored: tuple[StoredMember, ...] = stored.members if stored else ()
        self._recorded = frozenset([one.member for one in self.stored])
        self.first_partitions = FirstPartitions(stored.first_partitions if stored else (), cursor_of)
        self.units: tuple[Unit, ...] = ()
        self.units_of: tuple[frozenset[TopicId], int] | None = None  # the topics and slice count behind ``units``
        self.units_asked: tuple[frozenset[TopicId], int] | None = None  # the same for the query in progress
        self.units_again_at = float("inf")  # when to look again for partitions that were not open
        self.plan_interval_s = 0.0  # consumer.assignment.interval.ms
        self.planned_at = float("-inf")
        self.stale = True  # a new plan is needed, even if one is running
        self._planning: Generator[None, None, dict[Unit, str]] | None = None
        self.seen_through = False  # true once ``shown`` is complete; it means nothing before
        self.transferring: dict[Unit, str] = {}
        self._given: set[Unit] = set()  # every unit that this coordinator has transferred
        self._dead: dict[str, float] = {}  # members that ended without leaving, and until when they are remembered
        self.orphaned: set[Unit] = set()  # the units whose last transfer was from such a member
        self.size: RecordSize[Subscription] = RecordSize()
        self._roster = self._roster_saved = 0  # revision of the member list, and the last one saved
        self._by_session: dict[ClientSession, dict[str, None]] = {}
        self._target: dict[Unit, str] = {}
        self.barred: set[Unit] = set()  # unassigned while they are being reset
        self._due_to: dict[Unit, str] = {}
        self._news: dict[str, None] = {}  # members whose ``due`` has changed
        self._leaving: dict[str, dict[Unit, float]] = {}  # holder -> units to release, with their deadlines
        self._to_check: dict[Unit, None] = {}
        self._leaves: dict[Unit, str] = {}  # unit -> the member that must release it
        self._patrol: Iterator[Unit] = iter(())
        self._patrol_at = 0.0
        self._failed: dict[Unit, None] = {}  # transfers with an unknown outcome
        self._death_at = 0.0  # no session expires before this
        self._cursor_of = cursor_of
        self._serials = serials
        for one in self.stored:
            member = self.members[one.member] = Member(one, now, serials())
            self.size.add(member.size)

    # -- members --------------------------------------------------------------------------------------------------

    def has_space_for(self, message: GroupHeartbeat) -> bool:
        """Return whether the group's record stays within its size limit after this heartbeat."""
        known = self.members.get(message.member)
        stored = _stored(message)
        if known is not None and known.stored == stored:
            return True
        return self.size.admits(_size_of(stored), known.size if known else None, record_bytes_max())

    def heard(self, message: GroupHeartbeat, session: ClientSession, now: float) -> bool:
        """Process the heartbeat of a new or existing member. Return whether the group's record must change."""
        name = message.member
        stored = _stored(message)
        member = self.members.get(name)
        changed = member is None or member.stored != stored
        if changed:
            wanted = self.size.shared(stored.subscription)
            stored = replace(stored, topics=wanted.topics, named=wanted.named)
        if member is None:
            member = Member(stored, now, self._serials())
            if message.instance:
                member.replaced = self._replace(message.instance, now)
            self.members[name] = member
            self.size.add(member.size)
        elif changed:
            self.size.remove(member.size)
            member.stored, member.size = stored, _size_of(stored)
            self.size.add(member.size)
        if changed:
            self._roster += 1
            self.stale |= self._first() == name
        if not self.slices:
            self.slices = message.slices
        if member.session is not session:
            self._disconnect(name, member)
            member.session = session
            self._by_session.setdefault(session, {})[name] = None
        if isinstance(message, KafkaHeartbeat):
            member.is_kafka = True
            member.grace_s = max(CLOSED_GRACE_S, 2 * message.heartbeat_ms / 1000)  # it reconnects at a heartbeat
            self.plan_interval_s = message.assignment_interval_ms / 1000
        member.skips_queues = message.skips_queues
        member.out_of_order = message.out_of_order
        member.heard_at = now
        member.closed_at = None
        member.seen = message.epoch
        if message.owned is not None:
            member.held = frozenset((topic, partition, number) for topic, partition, number, _ in message.owned)
        self._death_at = min(self._death_at, member.expires_at())
        if name in self._leaving:
            units = self._leaving[name]
            if member.seen == member.serial:  # it now knows of the revocation, so its deadline starts
                until = now + member.stored.rebalance_ms / 1000
                units.update({unit: min(units[unit], until) for unit in units if unit not in member.shown})
            self._to_check.update(dict.fromkeys(units))
        return changed

    def remove(self, name: str) -> bool:
        """Remove a member. Return whether it existed."""
        member = self.members.pop(name, None)
        if member is None:
            return False
        self._disconnect(name, member)
        for unit in member.due:
            del self._due_to[unit]
        for unit in self._leaving.pop(name, ()):
            del self._leaves[unit]
        self._news.pop(name, None)
        self.size.remove(member.size)
        self._roster += 1
        self.stale = True
        return True

    def pause(self, name: str, now: float) -> None:
        """Keep a static member's units for its next process."""
        member = self.members[name]
        self._disconnect(name, member)
        member.session, member.closed_at = None, now

    @property
    def all_paused(self) -> bool:
        """Whether the group has only static members that are not connected."""
        members = self.members.values()
        return bool(members) and all(member.stored.instance and member.session is None for member in members)

    def check_instance(self, name: str, instance: str) -> None:
        """Raise "instance-fenced" if another member with this instance id is connected."""
        for other, member in self.members.items():
            taken = instance and other != name and member.stored.instance == instance
            if taken and member.session is not None and not member.session.closed:
                raise CorgiError("instance-fenced", f"member {other!r} is connected as instance {instance!r}")

    def has_member_on(self, session: ClientSession) -> bool:
        return session in self._by_session

    def session_closed(self, session: ClientSession, now: float) -> None:
        for name in self._by_session.pop(session, ()):
            member = self.members[name]
            member.session = None
            member.closed_at = now
            self._death_at = min(self._death_at, member.expires_at())

    def remove_expired(self, now: float) -> None:
        """Remove the members whose sessions have expired."""
        if self._dead:
            self._dead = {name: until for name, until in self._dead.items() if now < until}
        if now < self._death_at:
            return
        for name in [name for name, member in self.members.items() if member.expires_at() < now]:
            self._bury(name, now)
        self._death_at = min((member.expires_at() for member in self.members.values()), default=float("inf"))

    @property
    def unsaved(self) -> bool:
        """Whether the members differ from those in the record."""
        return self._roster != self._roster_saved

    @property
    def removal_pending(self) -> bool:
        """Whether the record still has a removed member. If this coordinator is deposed, that member may be alive."""
        return not self.members.keys() >= self._recorded

    @property
    def assignor(self) -> str:
        """The assignor that most members prefer; uniform if there is a tie, or no preference."""
        votes = Counter([member.stored.assignor for member in self.members.values()])
        return max(ASSIGNORS, key=votes.__getitem__)

    def wants(self, topics: Collection[str]) -> bool:
        """Return whether any member subscribes to one of these topics."""
        return any(topic in topics for one in self.size.subscriptions for topic in one.topics)

    def topics(self) -> set[str]:
        """Return the topics to which any member subscribes."""
        return {topic for one in self.size.subscriptions for topic in one.topics}

    def roster(self) -> tuple[int, tuple[StoredMember, ...]]:
        """Return the revision of the member list, and the members to store."""
        return self._roster, tuple([member.stored for _, member in sorted(self.members.items())])

    def saved(self, roster: int, members: tuple[StoredMember, ...], epoch: int) -> None:
        """Note that the record with these members is applied, so units may now be assigned to them."""
        self._roster_saved = roster
        self.stored = members
        self._recorded = frozenset([one.member for one in members])
        self.epoch = epoch
        self.stale = True

    def _first(self) -> str:
        """Return the group's only member if it is new and replaces no other; otherwise "".

        Units are transferred to this member while its record is still being written. If the write or the coordinator
        fails, the units belong to a member that was never shown them, so the next member simply takes them.
        """
        if len(self.members) != 1:
            return ""
        [(name, member)] = self.members.items()
        return "" if name in self._recorded or member.replaced else name

    def _replace(self, instance: str, now: float) -> frozenset[str]:
        replaced: set[str] = set()
        for name, member in list(self.members.items()):
            if member.stored.instance == instance:
                replaced |= {name, *member.replaced}
                self._bury(name, now)
        return frozenset(replaced)

    def _bury(self, name: str, now: float) -> None:
        """Remove a member that has not left. One of its messages may have killed it."""
        if not self.members[name].is_kafka:
            self._dead[name] = now + DEAD_MEMBER_S
        self.remove(name)

    def _disconnect(self, name: str, member: Member) -> None:
        if member.session is not None:
            mine = self._by_session.get(member.session, {})
            mine.pop(name, None)
            if not mine:
                self._by_session.pop(member.session, None)

    # -- KIP-848 members -----------------------------------------------------------------------------------------------

    def check_member(self, name: str, epoch: int) -> None:
        """Raise "unknown-member", or "member-epoch-over" for an epoch that the member was never given."""
        member = self.members.get(name)
        if member is None:
            raise CorgiError("unknown-member", f"{name!r} is not a member of {self.name!r}")
        if member.epochs is not None and epoch > member.epochs.epoch:
            raise CorgiError("member-epoch-over", f"the member's epoch is {member.epochs.epoch}, not {epoch}")

    def check_move(self, name: str, epoch: int, unit: Unit, cursor: Cursor) -> None:
        """Check that a member in this epoch may commit for a unit: it holds the unit, or the unit is unassigned.

        Raises "member-epoch-over" if a later epoch may succeed (clients then retry), and "unknown-member" otherwise.
        """
        if unit not in self._target and unit not in self.barred and cursor.member not in self.members:
            return
        epochs = self.members[name].epochs
        if epochs is not None:
            epochs.check(epoch, unit)
        held = unit not in self._given if epochs is None else epochs.holds(unit, cursor.owner_epoch)
        if cursor.member != name or not held:
            raise CorgiError("unknown-member", f"{name!r} no longer holds the partition")

    def kept_by(self, name: str, units: Iterable[Unit]) -> dict[Unit, int]:
        """Return the owner epochs of those ``units`` that the member has held since before this coordinator."""
        found = [(unit, self._cursor_of(unit)) for unit in units if unit not in self._given]
        return {unit: cursor.owner_epoch for unit, cursor in found if cursor.member == name}

    # -- units ----------------------------------------------------------------------------------------------------

    def owner_epoch(self, unit: Unit) -> int:
        """Return the unit's current or last owner epoch."""
        return self._cursor_of(unit).owner_epoch

    def was_reset(self, unit: Unit) -> bool:
        """Return whether the unit has had no owner since a reset. Its cursor does not say who may still hold it."""
        cursor = self._cursor_of(unit)
        return cursor.owner_epoch > 0 and not cursor.member

    @property
    def busy(self) -> bool:
        """Whether the group has work to do now."""
        return bool(self._to_check or self.stale or self.planning or self.unsaved or self._news)

    @property
    def at_rest(self) -> bool:
        """Whether the group is empty, and has nothing that its record lacks."""
        return self.seen_through and not (self.members or self.busy or self.barred or self.transferring or self._dead)

    @property
    def planning(self) -> bool:
        """Whether a plan is in progress."""
        return self._planning is not None

    @property
    def checks_left(self) -> bool:
        """Whether units are still waiting to be checked."""
        return bool(self._to_check)

    def set_units(self, units: Iterable[Unit]) -> None:
        """Set the units to assign: those of the open partitions of all subscribed topics."""
        found = tuple(units)
        for unit in set(self.units).difference(found):
            self._hide(unit)
            self._end_move(unit)
        self.units = found
        self.stale = True

    def forget_units(self) -> None:
        """Discard the list of units, because the set of open partitions may have changed."""
        self.units_of = self.units_asked = None
        self.units_again_at = float("inf")
        self.stale = True

    def plan(
        self, subscriptions: Mapping[str, frozenset[TopicId]], sources: Mapping[TopicId, TopicId] = frozendict()
    ) -> None:
        """Start or restart computing the target assignment.

        ``subscriptions`` covers all members, and ``sources`` maps the group's retry topics to their source topics.
        """
        self.stale = False
        self._planning = self._plan(subscriptions, sources)

    def plan_step(self) -> bool:
        """Run one step of the plan. Return False after the last one."""
        assert self._planning is not None
        try:
            next(self._planning)
        except StopIteration as end:
            self._planning = None
            self._target = end.value
            self._to_check = dict.fromkeys(self.units)
        return self.planning

    def _plan(
        self, subscriptions: Mapping[str, frozenset[TopicId]], sources: Mapping[TopicId, TopicId]
    ) -> Generator[None, None, dict[Unit, str]]:
        """Compute the target assignment in steps.

        Owners may change between steps, so all units are checked afterwards. Any other change marks the plan ``stale``,
        which restarts it.
        """
        found = self.units
        living = {one.member: subscriptions[one.member] for one in self.stored if one.member in self.members}
        if first := self._first():
            living[first] = subscriptions[first]
        successors = {old: name for name, member in self.members.items() for old in member.replaced}
        owners: dict[Unit, str] = {}
        for work, unit in enumerate(found, start=1):
            if not work % STEP:
                yield
            owner = self.transferring.get(unit) or self._cursor_of(unit).member
            owners[unit] = successors.get(owner, owner)
        # The units of a replaced instance are reserved for its new process until the record contains that process.
        ready = [unit for unit in found if owners[unit] in living or owners[unit] not in self.members]
        yield
        if self.assignor == RANGE:
            instances = {name: member.stored.instance for name, member in self.members.items()}
            ranges = yield from assigning_ranges(living, found, instances)
            return {unit: ranges[unit] for unit in ready if unit in ranges}
        return (yield from assigning_with_retries(living, ready, owners, sources))

    def transfers(self, now: float) -> list[Transfer]:
        """Return the transfers to submit now. Each stays in ``transferring`` until ``transferred`` is called."""
        if len(self._to_check) <= CHECKS_MAX:
            checks, self._to_check = self._to_check, {}
        else:
            checks = dict.fromkeys(islice(self._to_check, CHECKS_MAX))
            self._to_check = dict.fromkeys(islice(self._to_check, CHECKS_MAX, None))
        found = []
        holders = self._possible_holders({unit for unit in checks if self.was_reset(unit)})
        for unit in checks:
            transfer = self._check_unit(unit, now, holders)
            if transfer is not None:
                self.transferring[unit] = transfer.member
                self._given.add(unit)
                found.append(transfer)
        return found

    def transferred(self, unit: Unit, *, known: bool) -> None:
        """Finish a transfer. If its outcome is ``known``, the cursor names the owner; otherwise it is retried later."""
        self.transferring.pop(unit, None)
        if unit in self._target:
            (self._to_check if known else self._failed)[unit] = None

    def expire(self, now: float, patrol_s: float = PATROL_S) -> None:
        """Queue overdue revocations and failed transfers for a check.

        Every ``patrol_s``, also verify some owners, because a query may have found others.
        """
        self._to_check.update(self._failed)
        self._failed.clear()
        for units in self._leaving.values():
            self._to_check.update({unit: None for unit, until in units.items() if now >= until})
        if now >= self._patrol_at:
            self._patrol_at = now + patrol_s
            self._to_check.update(dict.fromkeys(self._misassigned(PATROL_UNITS)))

    def bar(self, units: Iterable[Unit]) -> bool:
        """Take these units out of the assignment. Return False if one is being transferred."""
        wanted = set(units)
        if any(unit in self.transferring for unit in wanted):
            return False
        self.barred |= wanted
        self._to_check.update(dict.fromkeys(unit for unit in wanted if unit in self._target))
        return True

    def unbar(self, units: Iterable[Unit]) -> None:
        for unit in units:
            self.barred.discard(unit)
            if unit in self._target:
                self._to_check[unit] = None

    def show(self) -> list[Member]:
        """Publish pending assignments, and return the members affected. Do nothing while units are unchecked."""
        if self._to_check or self.stale or self.planning:
            return []
        self.seen_through = True
        changed: list[Member] = []
        news, self._news = self._news, {}
        for name in news:
            member = self.members[name]
            if name not in self._recorded:
                self._news[name] = None
            elif member.shown != member.due:
                member.shown = dict(member.due)
                member.serial = self._serials()
                changed.append(member)
        return changed

    def owes(self, member: Member, now: float) -> bool:
        """Return whether a new member's first assignment is expected shortly."""
        return not member.shown and now < member.joined_at + FIRST_ANSWER_S and bool(self.transferring or self.busy)

    @property
    def state(self) -> str:
        """One of "empty", "stable" and "rebalancing"."""
        if not self.members:
            return "empty"
        moving = self.transferring or self._leaving or self.barred or self._failed
        return "rebalancing" if moving or self.busy else "stable"

    def _check_unit(self, unit: Unit, now: float, holders: Mapping[Unit, str]) -> Transfer | None:
        cursor = self._cursor_of(unit)
        owner = cursor.member
        wanted = self._target.get(unit)
        barred = unit in self.barred
        if unit in self.transferring:  # checked again when the transfer is decided
            self._hide(unit)
            self._end_move(unit)
            return None
        user = self._due_to.get(unit) or self._leaves.get(unit)  # not the owner after a late transfer
        if user is not None and user not in (owner, wanted) and not self._revoke(unit, user, now):
            return None
        holder = self.members.get(owner)
        if holder is not None and wanted == owner and not barred:
            if holder.due.get(unit) != cursor.owner_epoch:
                self._hide(unit)
                holder.due[unit] = cursor.owner_epoch
                self._due_to[unit] = owner
                self._news[owner] = None
            self._end_move(unit)
            return None
        self._hide(unit)
        if wanted is None or barred:
            self._end_move(unit)
            return None
        owner = holders.get(unit, owner)
        if owner in self.members and not self._revoke(unit, owner, now):
            return None
        self._end_move(unit)
        if owner in self._dead:
            self.orphaned.add(unit)
        else:
            self.orphaned.discard(unit)
        return Transfer(unit, cursor.owner_epoch + 1, wanted)

    def _possible_holders(self, units: set[Unit]) -> dict[Unit, str]:
        """Return a member that must first release each of these reset units, if there is one.

        A native member may keep a unit, because it notices the new owner epoch. A KIP-848 member would not.
        """
        holders: dict[Unit, str] = {}
        for name, member in self.members.items() if units else ():
            if member.held is None:
                return dict.fromkeys(units, name)
            for unit in member.held & units:
                if member.is_kafka or name != self._target.get(unit):
                    holders[unit] = name
        return holders

    def _revoke(self, unit: Unit, name: str, now: float) -> bool:
        """Take the unit from a member. Return whether it has released the unit, or has run out of time."""
        holder = self.members[name]
        self._hide(unit)
        if self._leaves.get(unit) != name:
            self._end_move(unit)
            self._leaves[unit] = name
            # A member that never even sees the revocation gets its session timeout plus its rebalance timeout.
            patience_ms = holder.stored.session_ms + holder.stored.rebalance_ms
            self._leaving.setdefault(name, {})[unit] = now + patience_ms / 1000
        return now >= self._leaving[name][unit] or self._has_released(holder, unit)

    def _has_released(self, holder: Member, unit: Unit) -> bool:
        """Return whether the holder has seen the revocation and reported that it released the unit."""
        has_reported = holder.held is not None and holder.seen == holder.serial
        return has_reported and unit not in holder.shown and unit not in (holder.held or ())

    def _misassigned(self, limit: int) -> list[Unit]:
        """Check the next units of the patrol, and return those with an unexpected owner."""
        some = list(islice(self._patrol, limit))
        if not some:
            self._patrol = iter(self.units)
        found = []
        for unit in some:
            cursor = self._cursor_of(unit)
            shown = self._due_to.get(unit)
            known = shown is None or (shown, self.members[shown].due[unit]) == (cursor.member, cursor.owner_epoch)
            wanted = shown is not None or unit not in self._target or unit in self._leaves or unit in self.barred
            if not known or not (wanted or unit in self.transferring):
                found.append(unit)
        return found

    def _hide(self, unit: Unit) -> None:
        name = self._due_to.pop(unit, None)
        if name is not None:
            del self.members[name].due[unit]
            self._news[name] = None

    def _end_move(self, unit: Unit) -> None:
        """Clear any pending revocation of the unit."""
        name = self._leaves.pop(unit, None)
        if name is not None:
            del self._leaving[name][unit]
            if not self._leaving[name]:
                del self._leaving[name]


def _size_of(stored: StoredMember) -> MemberSize[Subscription]:
    subscription = stored.subscription
    full_bytes, shared_bytes = len(encode_record(stored)), len(encode_record(subscription))
    return MemberSize(full_bytes, full_bytes - shared_bytes + REFERENCE_BYTES, {subscription: shared_bytes})


def _stored(message: GroupHeartbeat) -> StoredMember:
    common = message.member, message.instance, message.client, message.topics, message.session_ms, message.rebalance_ms
    if isinstance(message, KafkaHeartbeat):
        return StoredMember(*common, message.assignor, message.pattern, message.named)
    return StoredMember(*common)
