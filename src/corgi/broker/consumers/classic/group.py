"""The state machine of one classic Kafka group: members join, their leader assigns, and all receive the result.

A **generation** is a set of members with one protocol and one leader. A member that joins, leaves or times out starts
the next one. The members are asked to rejoin (PREPARING), their JoinGroup responses announce the new generation
(COMPLETING), the leader sends all assignments, and the group is STABLE. A member with an instance id keeps its
membership across a restart (KIP-345). Member metadata and assignments are opaque bytes.

This module does no I/O. The caller writes the record while the group is ``unsaved`` and then calls ``saved``, transfers
units while it is ``transferring``, calls ``expire`` at ``due_at``, and ends each event loop iteration with ``release``,
which sends the responses.

Invariant: no member learns of a generation before it is in the record. So all members of a generation agree on its
protocol and leader, even across coordinators. Every callback is called exactly once.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from enum import Enum

from corgi.base.errors import OK
from corgi.broker.consumers.classic.member import (
    NEVER,
    Fault,
    Join,
    Joined,
    Member,
    OnJoined,
    OnSynced,
    Sync,
    Synced,
    common,
)
from corgi.broker.consumers.classic.responses import PendingResponses
from corgi.broker.consumers.record_sizes import RecordSize, record_bytes_max
from corgi.broker.consumers.records import StoredClassic, encode_classic

MEMBERS_MAX = 10_000
JOINED_PERCENT = 75  # of the record, for the members without their assignments
ASSIGNMENT_BYTES = 16  # framing of an assignment, or the size of an empty one
WAIT_AGAIN_S = 1.0  # minimum extra wait when no static member has rejoined


class State(Enum):
    """The values are Kafka's state names."""

    EMPTY = "Empty"
    PREPARING = "PreparingRebalance"
    COMPLETING = "CompletingRebalance"
    STABLE = "Stable"


class ClassicGroup:
    """One classic group. Times are monotonic seconds.

    ``join_delay_s`` is how long the first members of an empty group wait for others. Generations start above ``floor``.
    ``empty_assignment`` is for members that the leader leaves out.
    """

    def __init__(
        self,
        stored: StoredClassic | None,
        now: float,
        *,
        join_delay_s: float,
        floor: int = 0,
        empty_assignment: Callable[[str], bytes] = lambda _: b"",
    ) -> None:
        self.state = State.EMPTY
        self.generation = stored.generation if stored else floor
        self.protocol_type = stored.protocol_type if stored else ""
        self.protocol = stored.protocol if stored else ""
        self.leader = stored.leader if stored else ""
        self.members: dict[str, Member] = {}
        self.size: RecordSize[bytes] = RecordSize()
        self._supporters: Counter[str] = Counter()  # how many members support each protocol
        self.transferring = False  # the assignments are in the record, and units are being transferred
        self.due_at = NEVER  # when ``expire`` must next be called
        self._is_assigned = True  # the current generation has its assignments
        self._instances: dict[str, str] = {}
        self._named: dict[str, float] = {}  # member ids issued but not used yet, with their expiry
        self._join_until = NEVER
        self._join_limit = NEVER  # the end of the initial wait for members
        self._join_delay_s = join_delay_s
        self._delaying = self._more_came = False
        self._sync_until = NEVER
        self._revision = self._saved = 0
        self._body = b""
        self._responses = PendingResponses()
        self._empty_assignment = empty_assignment
        if stored and stored.members:
            self._restore(stored, now)

    def _restore(self, stored: StoredClassic, now: float) -> None:
        """Resume from an earlier coordinator's record. Every member's session timeout restarts."""
        for one in stored.members:
            request = Join(
                one.member, one.instance, one.client, one.host, one.session_ms, one.rebalance_ms, stored.protocol_type,
                one.protocols,
            )  # fmt: skip
            member = self._admit(one.member, request, now)
            member.assignment = one.assignment
            member.joined = True
            if one.instance:
                self._instances[one.instance] = one.member
            self._wake(member.expires_at())
        self._is_assigned = self.transferring = stored.is_assigned
        self.state = State.STABLE if stored.is_assigned else State.COMPLETING
        if not stored.is_assigned:
            self._sync_until = now + self._rebalance_s()
            self._wake(self._sync_until)

    @property
    def occupied(self) -> bool:
        """Whether the group has members, or clients that are about to join."""
        return bool(self.members or self._named)

    @property
    def all_static(self) -> bool:
        """Whether the group has only static members. They do not leave when they stop, so none may be running."""
        return bool(self.members) and all(member.instance for member in self.members.values())

    # -- joining --------------------------------------------------------------------------------------------------

    def join(self, request: Join, name: str, done: OnJoined, now: float) -> None:
        """Handle JoinGroup. ``name`` is a fresh member id, used if the client has none."""
        fault = self._join_error(request, request.member or name, now)
        if fault:
            self._responses.refuse_join(done, fault, request.member)
        elif request.member:
            self._join_again(request, done, now)
        elif request.instance in self._instances:
            self._replace(request, name, done, now)
        elif len(self.members) + len(self._named) >= MEMBERS_MAX:
            self._responses.refuse_join(done, Fault.TOO_MANY_MEMBERS, "")
        elif request.takes_ids and not request.instance:
            self._named[name] = now + request.session_ms / 1000
            self._wake(self._named[name])
            self._responses.refuse_join(done, Fault.MEMBER_ID_REQUIRED, name)
        else:
            self._add(name, request, done, now)

    def _join_error(self, request: Join, name: str, now: float) -> int:
        names = {name for name, _ in request.protocols}
        own = self.members.get(request.member or self._instances.get(request.instance, ""))
        if not request.protocol_type or not names:
            return Fault.INCONSISTENT_PROTOCOL
        others = len(self.members) - (own is not None)
        supported = set() if own is None else own.protocol_names
        has_common = any(self._supporters[one] - (one in supported) == others for one in names)
        if others and (request.protocol_type != self.protocol_type or not has_common):
            return Fault.INCONSISTENT_PROTOCOL
        size = Member(name, request, now, self.size.subscriptions).size
        bytes_max = record_bytes_max() * JOINED_PERCENT // 100
        fits = self.size.admits(size, None if own is None else own.size, bytes_max)
        return OK if fits else Fault.TOO_MANY_MEMBERS

    def _admit(self, name: str, request: Join, now: float) -> Member:
        member = self.members[name] = Member(name, request, now, self.size.subscriptions)
        self._count(member)
        return member

    def _update(self, member: Member, request: Join) -> None:
        self._discount(member)
        member.update(request, self.size.subscriptions)
        self._count(member)

    def _count(self, member: Member) -> None:
        self.size.add(member.size)
        self._supporters.update(member.protocol_names)

    def _discount(self, member: Member) -> None:
        self.size.remove(member.size)
        self._supporters -= Counter(member.protocol_names)

    def _join_again(self, request: Join, done: OnJoined, now: float) -> None:
        name = request.member
        if self._named.pop(name, None) is not None:
            self._add(name, request, done, now)
            return
        fault = self._identity_error(name, request.instance)
        if fault:
            self._responses.refuse_join(done, fault, name)
            return
        member = self.members[name]
        member.heard_at = now
        same = member.protocols == request.protocols
        if same and (
            self.state is State.COMPLETING or (self.state is State.STABLE and name != self.leader and member.joined)
        ):  # the response was lost, or nothing has changed
            self._update(member, request)
            self._responses.joined(self._revision, member, done, self._joined(member))
        else:
            self._wait(member, request, done, now)

    def _add(self, name: str, request: Join, done: OnJoined, now: float) -> None:
        if not self.members:
            self.protocol_type = request.protocol_type
        member = self._admit(name, request, now)
        if request.instance:
            self._instances[request.instance] = name
        self._more_came = True
        self._wait(member, request, done, now)

    def _wait(self, member: Member, request: Join, done: OnJoined, now: float) -> None:
        self._update(member, request)
        if member.join is not None:
            self._responses.refuse_join(member.join, Fault.REBALANCING, member.name)
        member.join = done
        self._wake(member.expires_at())
        if self.state is not State.PREPARING:
            self._prepare(now)
        self._complete_if_all(now)

    def _replace(self, request: Join, name: str, done: OnJoined, now: float) -> None:
        """Replace a static member by its new process."""
        old_leader, old_name = self.leader, self._instances[request.instance]
        old = self.members.pop(old_name)
        self._cut(old, Fault.INSTANCE_FENCED)
        self._discount(old)
        member = self._admit(name, request, now)
        member.assignment, member.joined, member.synced = old.assignment, old.joined, old.synced
        self._instances[request.instance] = name
        if old_leader == old_name:
            self.leader = name
        if self.state is State.STABLE and member.joined and self._choose() == self.protocol:
            self.transferring = True
            self._change()
            if request.skips:
                joined = self._joined(member)._replace(skip_assignment=name == self.leader)
            else:  # as the leader it would compute an assignment that is never sent, so name another leader
                joined = self._joined(member)._replace(leader=old_leader, members=())
            self._responses.joined(self._revision, member, done, joined)
            self._wake(member.expires_at())
        else:
            self._wait(member, request, done, now)

    # -- generations ----------------------------------------------------------------------------------------------

    def _prepare(self, now: float) -> None:
        """Start a rebalance: all members must rejoin."""
        for member in self.members.values():
            if member.sync is not None:
                member.heard_at = now
                self._responses.refuse_sync(member.sync, Fault.REBALANCING)
                member.sync = None
        self._delaying = self.state is State.EMPTY and self._join_delay_s > 0
        self.state = State.PREPARING
        self._sync_until = NEVER
        self._more_came = False
        self._join_limit = now + self._rebalance_s()
        self._join_until = min(now + self._join_delay_s, self._join_limit) if self._delaying else self._join_limit
        self._wake(self._join_until)

    def _complete_if_all(self, now: float) -> None:
        if self.state is not State.PREPARING or self._delaying or self._named:
            return
        if all(member.join is not None for member in self.members.values()):
            self._complete(now)

    def _complete(self, now: float) -> None:
        """Form the next generation from the members that rejoined, and from static members, which may still return."""
        for member in [one for one in self.members.values() if one.join is None and not one.instance]:
            self._forget(member)
        came = [member for member in self.members.values() if member.join is not None]
        if self.members and not came:
            self._join_until = now + max(self._rebalance_s(), WAIT_AGAIN_S)
            self._wake(self._join_until)
            return
        self.generation += 1
        self._join_until = NEVER
        self._delaying = False
        self._is_assigned = not self.members
        self.transferring = False
        if not self.members:
            self.state, self.protocol, self.leader = State.EMPTY, "", ""
            self._change()
            return
        if self.leader not in self.members or self.members[self.leader].join is None:
            self.leader = came[0].name
        self.state = State.COMPLETING
        self.protocol = self._choose()
        self._sync_until = now + self._rebalance_s()
        self._wake(self._sync_until)
        for member in self.members.values():
            member.joined, member.assignment = True, b""
            member.synced = member.join is None  # a member that did not rejoin is not expected to sync
        self._change()
        for member in came:
            done, member.join = member.join, None
            assert done is not None, "it has rejoined"
            self._responses.joined(self._revision, member, done, self._joined(member))

    def _joined(self, member: Member) -> Joined:
        listed = self.members.values() if member.name == self.leader else ()
        everybody = tuple([(one.name, one.instance, one.metadata(self.protocol)) for one in listed if one.joined])
        return Joined(
            OK, member.name, self.generation, self.protocol_type, self.protocol, self.leader, everybody
        )  # fmt: skip

    def _choose(self) -> str:
        """Elect the protocol.

        Each member votes for its first commonly supported one; a tie goes to the earliest vote.
        """
        known = common(self.members.values())
        votes: dict[str, int] = {}
        for member in self.members.values():
            vote = next(name for name, _ in member.protocols if name in known)
            votes[vote] = votes.get(vote, 0) + 1
        return max(votes, key=lambda name: votes[name])

    # -- assignments ----------------------------------------------------------------------------------------------

    def sync(self, request: Sync, done: OnSynced, now: float) -> None:
        fault = self._identity_error(request.member, request.instance)
        if not fault and request.generation != self.generation:
            fault = Fault.GENERATION_OVER
        if not fault and not self._same_protocol(request):
            fault = Fault.INCONSISTENT_PROTOCOL
        if not fault and (self.state is State.PREPARING or not self.members[request.member].joined):
            fault = Fault.REBALANCING
        if fault:
            self._responses.refuse_sync(done, fault)
            return
        member = self.members[request.member]
        member.heard_at = now
        member.synced = True
        if self.state is State.STABLE:
            self._send_assignment(member, done)
            return
        if member.sync is not None:
            self._responses.refuse_sync(member.sync, Fault.REBALANCING)
        member.sync = done
        if member.name == self.leader:
            self._assign(request.assignments, now)

    def _same_protocol(self, request: Sync) -> bool:
        return request.protocol_type in ("", self.protocol_type) and request.protocol in ("", self.protocol)

    def _assign(self, assignments: Mapping[str, bytes], now: float) -> None:
        members = [member for member in self.members.values() if member.joined]
        assigned_bytes = sum(ASSIGNMENT_BYTES + len(assignments.get(one.name, b"")) for one in members)
        if self.size.shared_bytes + assigned_bytes > record_bytes_max():
            self._cut(self.members[self.leader], Fault.TOO_LARGE)
            self._prepare(now)
            return
        self.state = State.STABLE
        self._sync_until = NEVER
        self._is_assigned = self.transferring = True
        for member in members:
            member.assignment = assignments.get(member.name) or self._empty_assignment(self.protocol_type)
        self._change()
        for member in members:
            sync, member.sync = member.sync, None
            if sync is not None:
                self._send_assignment(member, sync)

    def _send_assignment(self, member: Member, done: OnSynced) -> None:
        synced = Synced(OK, self.protocol_type, self.protocol, member.assignment)
        self._responses.synced(self._revision, member, done, synced, transferring=self.transferring)

    # -- heartbeats and leaving ----------------------------------------------------------------------------------------

    def heartbeat(self, name: str, instance: str, generation: int, now: float) -> int:
        """Return the error number for the response, or 0."""
        fault = self._identity_error(name, instance)
        if not fault and generation != self.generation:
            fault = Fault.GENERATION_OVER
        if fault:
            return fault
        self.members[name].heard_at = now
        return Fault.REBALANCING if self.state is State.PREPARING else OK

    def leave(self, name: str, instance: str, now: float) -> int:
        """Remove a member and return an error number or 0.

        With an empty ``name``, the instance id alone identifies it.
        """
        if instance and not name:
            name = self._instances.get(instance, "")
        elif not instance and self._named.pop(name, None) is not None:
            self._complete_if_all(now)
            return OK
        fault = self._identity_error(name, instance)
        if not fault:
            self._remove(self.members[name], now)
        return fault

    def expel(self, name: str, now: float) -> None:
        """Remove a member that must not read its assignment."""
        if (member := self.members.get(name)) is not None:
            self._responses.withdraw_assignment(member, Fault.UNKNOWN_MEMBER)
            self._remove(member, now)

    def may_commit(self, name: str, instance: str, generation: int, now: float, *, in_transaction: bool = False) -> int:
        """Return 0 if a member, or a non-member (no id, negative generation), may commit; otherwise an error number."""
        if generation < 0 and not name and not instance:
            return Fault.UNKNOWN_MEMBER if self.members and not in_transaction else OK
        fault = self._identity_error(name, instance)
        if not fault and generation != self.generation:
            fault = Fault.GENERATION_OVER
        if fault:
            return fault
        self.members[name].heard_at = now
        return Fault.REBALANCING if self.state is State.COMPLETING and not in_transaction else OK

    def _identity_error(self, name: str, instance: str) -> int:
        if instance:
            known = self._instances.get(instance)
            if known is not None and known != name:
                return Fault.INSTANCE_FENCED
        return OK if name in self.members else Fault.UNKNOWN_MEMBER

    def _remove(self, member: Member, now: float) -> None:
        self._forget(member)
        if self.state in (State.STABLE, State.COMPLETING):
            self._prepare(now)
        self._complete_if_all(now)

    def _forget(self, member: Member) -> None:
        """Delete the member and fail its pending requests."""
        del self.members[member.name]
        self._discount(member)
        if self._instances.get(member.instance) == member.name:
            del self._instances[member.instance]
        self._cut(member, Fault.UNKNOWN_MEMBER)

    def _cut(self, member: Member, error: int) -> None:
        """Answer the member's pending requests with an error."""
        join, member.join = member.join, None
        sync, member.sync = member.sync, None
        if join is not None:
            self._responses.refuse_join(join, error, member.name)
        if sync is not None:
            self._responses.refuse_sync(sync, error)

    # -- timers --------------------------------------------------------------------------------------------------------

    def expire(self, now: float) -> None:
        """Run the timeouts that are due."""
        if now < self.due_at:
            return
        for name in [name for name, until in self._named.items() if until <= now]:
            del self._named[name]
        for member in [one for one in self.members.values() if one.expires_at() <= now]:
            if self.members.get(member.name) is member:
                self._remove(member, now)
        if now >= self._sync_until:
            late = [one for one in self.members.values() if one.joined and not one.synced]
            self._sync_until = NEVER
            for member in late:
                if self.members.get(member.name) is member:
                    self._remove(member, now)
        if now >= self._join_until:
            if self._delaying and self._more_came and now < self._join_limit:
                self._more_came = False
                self._join_until = min(now + self._join_delay_s, self._join_limit)
            elif self._delaying and now < self._join_limit:
                self._delaying = False
                self._join_until = self._join_limit
                self._complete_if_all(now)
            else:
                self._complete(now)
        else:
            self._complete_if_all(now)
        self.due_at = min(
            [
                self._join_until,
                self._sync_until,
                *self._named.values(),
                *(m.expires_at() for m in self.members.values()),
            ]
        )

    def _wake(self, when: float) -> None:
        self.due_at = min(self.due_at, when)

    def _rebalance_s(self) -> float:
        return max((member.rebalance_ms for member in self.members.values()), default=0) / 1000

    # -- the record -----------------------------------------------------------------------------------------------

    @property
    def unsaved(self) -> bool:
        """Whether the record is out of date."""
        return self._revision != self._saved

    def record(self) -> tuple[int, bytes]:
        """Return the current revision and the record to write."""
        return self._revision, self._body

    def saved(self, revision: int) -> None:
        """Note that this revision of the record is applied."""
        self._saved = max(self._saved, revision)

    def transferred(self) -> None:
        """Note that every transfer of the current generation has been attempted."""
        self.transferring = False

    def fail(self, error: int) -> None:
        """Answer all pending requests with ``error``."""
        for member in self.members.values():
            self._cut(member, error)
        self._responses.fail(error)

    def release(self, now: float) -> None:
        """Send the responses that are ready."""
        for member in self._responses.release(self._saved, now, transferring=self.transferring):
            self._wake(member.expires_at())

    def _change(self) -> None:
        """Encode the record now, not when it is written.

        Otherwise it could omit a member that leaves in between, and no later coordinator would notice its absence and
        rebalance.
        """
        self._revision += 1
        members = tuple([member.stored() for member in self.members.values()])
        stored = StoredClassic(
            self.generation, self._is_assigned, self.protocol_type, self.protocol, self.leader, members
        )
        self._body = encode_classic(stored, [member.prefixes for member in self.members.values()])
