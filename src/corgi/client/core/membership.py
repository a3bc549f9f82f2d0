"""Client side of consumer group membership: heartbeats, assigned units, and self-fencing.

A unit is a partition or a slice of one. The coordinator sends the member its assignment. Each new unit goes to the
listener with its cursor. The listener drains each revoked unit and calls ``released``; only then does the next
heartbeat omit it, so that another member can get it. A member without a response for the session timeout drops all its
units, because the coordinator considers it dead by then.

    not joined --(response)--> member --(unknown-member, or session timeout)--> not joined, with a new member id

Invariants: a heartbeat that lists units lists every unit still held. A unit is not gained again until it has been
released or lost.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Protocol

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.support.backoff import Backoff
from corgi.client.core.links import Answer, Clock
from corgi.client.core.options import LIMIT_WAIT_S
from corgi.client.core.requests import RequestTracker
from corgi.client.core.routing import Routing
from corgi.wire.group_messages import Assigned, GroupChanged, GroupHeartbeat, GroupHeartbeatReply, Unit
from corgi.wire.messages import WireMessage

CUT_S = 2.5  # self-fencing delay after a disconnect; the coordinator waits 3 s
OVERDUE_SHARE = 0.5  # of the session timeout; a heartbeat is due after a third
FULL = "too-many-members"
ASK_S_MAX = 3.0  # timeout of one heartbeat, including retries; the next one carries fresh state


@dataclass(frozen=True, slots=True)
class MemberOptions:
    """A member's settings for joining its group."""

    group: str
    topics: tuple[str, ...]
    instance: str = ""
    client: str = ""
    slices: int = 1
    session_ms: int = 10_000
    rebalance_ms: int = 30_000
    skips_queues: bool = False
    out_of_order: bool = False


class Listener(Protocol):
    """The consumer's callbacks. Only ``released`` invokes one while the listener is calling the membership."""

    def joined(self, missing: tuple[str, ...]) -> None:
        """The member has joined. Called again when the ``missing`` topics or the ``retry_topics`` change."""
        ...

    def gained(self, unit: Unit, assigned: Assigned) -> None:
        """The unit was assigned to this member, starting at the cursor in ``assigned``."""
        ...

    def regained(self, unit: Unit, assigned: Assigned) -> None:
        """Like ``gained``, for a unit that was just released.

        The cursor omits checkpoints stored since its assignment.
        """
        ...

    def revoked(self, unit: Unit) -> None:
        """The unit must be drained and ``released`` within the rebalance timeout."""
        ...

    def lost(self, unit: Unit) -> None:
        """The unit already belongs to another member."""
        ...

    def failed(self, error: CorgiError) -> None:
        """The membership has ended with an error."""
        ...


class Membership:
    """One group member. ``held`` maps its units, including those being drained, to their owner epochs.

    ``kept_at`` is the send time of the last answered heartbeat of a keeper, which stands in while the loop is blocked.
    """

    def __init__(
        self,
        options: MemberOptions,
        requests: RequestTracker,
        routing: Routing,
        clock: Clock,
        backoff: Backoff,
        name: Callable[[], str],
        wake: Callable[[], None],
        listener: Listener,
    ) -> None:
        self.options = options
        self.member = name()
        self.held: dict[Unit, int] = {}
        self.joined = False
        self.ended = False
        self.lives = 1
        self.kept_at = -inf
        self.timeout_s = min(ASK_S_MAX, options.session_ms / 3000)
        self.missing: tuple[str, ...] = ()
        self.retry_topics: tuple[str, ...] = ()  # that exist, and to which it has not subscribed
        self._requests = requests
        self._routing = routing
        self._clock = clock
        self._backoff = backoff
        self._name = name
        self._wake = wake
        self._listener = listener
        self._epoch = 0
        self._assigned: dict[Unit, Assigned] = {}
        self._leaving: dict[Unit, None] = {}
        self._told: dict[Unit, int] | None = None  # the held units that the coordinator is certain to know
        self._asking = False
        self._next_at: float | None = clock.now()
        self._heard_at = clock.now()  # send time of the last answered heartbeat
        self._full_at: float | None = None  # since when the group has been at its member limit
        self._cut_at: float | None = None  # when a connection broke that may have been the coordinator's

    # Consumer calls

    def released(self, unit: Unit) -> None:
        """Release a revoked unit, after it was drained and its checkpoint stored or abandoned."""
        if self.ended or unit not in self._leaving:
            return
        del self._leaving[unit]
        del self.held[unit]
        assigned = self._assigned.get(unit)
        if assigned is not None:
            self.held[unit] = assigned.owner_epoch
            self._listener.regained(unit, assigned)
        self._soon()

    def leave(self, done: Callable[[], None]) -> None:
        """Leave the group. ``done`` is called whether or not the request succeeds."""
        if self.ended:
            done()
            return
        self.ended = True
        if not self.joined and not self._asking:
            done()
            return
        message = GroupHeartbeat(self.options.group, self.member, self._epoch, self.options.topics, leave=True)
        self._requests.ask(
            message,
            lambda *_: done(),
            group=self._routing.home(self.options.group),
            judge=_error_of,
            timeout_s=ASK_S_MAX,
        )
        self._wake()

    # Calls of a keeper's thread

    def is_overdue(self, now: float) -> bool:
        """Return whether the session is in danger, and can still be kept."""
        is_late = now - max(self._heard_at, self.kept_at) > self.options.session_ms / 1000 * OVERDUE_SHARE
        return is_late and self.joined and not self.ended and now < self._fenced_at

    def has_resumed(self, since: float) -> bool:
        """Return whether the member no longer depends on the connection of a heartbeat from that time."""
        return self._heard_at > since or self.ended or not self.joined

    def heartbeat(self, owned: dict[Unit, int] | None = None) -> GroupHeartbeat:
        """Return a heartbeat, which lists the held units only if they are given."""
        options = self.options
        return GroupHeartbeat(
            options.group,
            self.member,
            self._epoch,
            options.topics,
            options.instance,
            options.client,
            options.slices,
            options.session_ms,
            options.rebalance_ms,
            None if owned is None else tuple([(*unit, epoch) for unit, epoch in owned.items()]),
            skips_queues=options.skips_queues,
            out_of_order=options.out_of_order,
        )

    # Events

    def changed(self) -> None:
        """Send a heartbeat now, at the coordinator's request."""
        self._soon()

    def link_lost(self) -> None:
        """Handle a broken connection. If it was the coordinator's, the deadline for the next heartbeat is shorter."""
        if self._cut_at is None and not self.options.instance:
            self._cut_at = self._clock.now()
        self._soon()

    def advance(self, now: float) -> None:
        """Send a heartbeat if one is due, and fence the member if its session has expired."""
        if self.ended:
            return
        if self.joined and now >= self._fenced_at:
            self._rejoin()
        if self._next_at is not None and now >= self._next_at and not self._asking:
            self._ask(now)

    def next_deadline(self) -> float | None:
        if self.ended:
            return None
        times = [] if self._asking or self._next_at is None else [self._next_at]
        if self.joined:
            times.append(self._fenced_at)
        return min(times, default=None)

    # Heartbeats

    @property
    def _fenced_at(self) -> float:
        silent = max(self._heard_at, self.kept_at) + self.options.session_ms / 1000
        return silent if self._cut_at is None else min(silent, self._cut_at + CUT_S)

    def _soon(self) -> None:
        if not self.ended:
            self._next_at = self._clock.now()
            self._wake()

    def _ask(self, now: float) -> None:
        owned = dict(self.held)
        message = self.heartbeat(None if owned == self._told else owned)
        member = self.member
        self._asking = True
        self._next_at = None
        self._requests.ask(
            message,
            lambda _, answer, __: self._answered(member, owned, now, answer),
            group=self._routing.home(self.options.group),
            judge=_error_of,
            timeout_s=self.timeout_s,
        )
        self._wake()

    def _answered(self, member: str, owned: dict[Unit, int], asked_at: float, answer: Answer) -> None:
        self._asking = False
        if self.ended:
            return
        if member != self.member:
            self._soon()
            return
        if isinstance(answer, GroupHeartbeatReply) and not answer.error:
            self._confirmed(answer, owned, asked_at)
        elif isinstance(answer, GroupHeartbeatReply):
            self._refused(error_from_number(answer.error, answer.message), asked_at)
        elif isinstance(answer, CorgiError):
            self._refused(answer, asked_at)
        else:
            self.end(CorgiError("malformed-frame", "unexpected response to a heartbeat"))

    def _confirmed(self, answer: GroupHeartbeatReply, owned: dict[Unit, int], asked_at: float) -> None:
        self._backoff.reset()
        self._routing.level = max(self._routing.level, answer.level)
        self._full_at = None
        self._heard_at = asked_at
        if self._cut_at is not None and asked_at >= self._cut_at:
            self._cut_at = None
        self._told = owned if answer.assignment is None else None  # a new coordinator would not know it
        if self._next_at is None:
            self._next_at = self._clock.now() + answer.interval_ms / 1000
        if answer.assignment is not None and answer.epoch != self._epoch:
            self._epoch = answer.epoch
            self._assign({(one.topic, one.partition, one.slice): one for one in answer.assignment})
            self._soon()  # the coordinator waits for this assignment to be acknowledged
        if not self.joined or (answer.missing, answer.retry_topics) != (self.missing, self.retry_topics):
            self.joined = True
            self.missing, self.retry_topics = answer.missing, answer.retry_topics
            self._listener.joined(answer.missing)
        self._wake()

    def _refused(self, error: CorgiError, asked_at: float) -> None:
        if error.code == "unknown-member":
            if self.options.instance and self.joined:
                # A session timeout would have fenced us first, so another process has taken our instance id.
                self.end(
                    CorgiError("consumer-fenced", f"another consumer has taken over instance {self.options.instance!r}")
                )
                return
            self._rejoin()
        elif error.code == FULL and self._should_give_up(asked_at):
            self.end(error)
        elif error.retryable or error.code == "outcome-unknown":
            self._next_at = self._clock.now() + self._backoff.next()
            self._wake()
        else:
            self.end(error)

    def _should_give_up(self, asked_at: float) -> bool:
        """Return whether the group has been at its member limit for too long."""
        if self._full_at is None:
            self._full_at = asked_at
        return self._clock.now() - self._full_at >= LIMIT_WAIT_S

    def end(self, error: CorgiError) -> None:
        """End the membership with an error. All held units are lost."""
        if self.ended:
            return
        self.ended = True
        self._lose_all()
        self._listener.failed(error)

    def _rejoin(self) -> None:
        """Rejoin with a new member id, so that in-flight messages for the old one are ignored."""
        self.member = self._name()
        self.lives += 1
        self.joined = False
        self._epoch = 0
        self._told = None
        self._lose_all()
        self._soon()

    def _lose_all(self) -> None:
        held = list(self.held)
        self.held.clear()
        self._leaving.clear()
        self._assigned.clear()
        for unit in held:
            self._listener.lost(unit)

    def _assign(self, assigned: dict[Unit, Assigned]) -> None:
        self._assigned = assigned
        for unit, epoch in list(self.held.items()):
            assignment = assigned.get(unit)
            if assignment is not None and assignment.owner_epoch != epoch:
                del self.held[unit]
                self._leaving.pop(unit, None)
                self._listener.lost(unit)
            elif assignment is None and unit not in self._leaving:
                self._leaving[unit] = None
                self._listener.revoked(unit)
        for unit, assignment in assigned.items():
            if unit not in self.held:
                self.held[unit] = assignment.owner_epoch
                self._listener.gained(unit, assignment)


class Memberships:
    """All memberships of a client."""

    def __init__(self) -> None:
        self._members: list[Membership] = []

    def add(self, membership: Membership) -> None:
        self._members.append(membership)

    def remove(self, membership: Membership) -> None:
        if membership in self._members:
            self._members.remove(membership)

    def all(self) -> list[Membership]:
        """Return a copy of the list. Any thread may call this."""
        return self._members.copy()

    def pushed(self, message: GroupChanged) -> None:
        for one in self._members:
            if one.options.group == message.group and one.member == message.member:
                one.changed()

    def link_lost(self) -> None:
        """Make all members send a heartbeat soon, since the connection may have led to their coordinator."""
        for one in self._members:
            one.link_lost()

    def advance(self, now: float) -> None:
        for one in list(self._members):
            one.advance(now)

    def close(self, error: CorgiError) -> None:
        """End all memberships, because the client is closed or has failed."""
        for one in list(self._members):
            one.end(error.copy())

    def next_deadline(self) -> float | None:
        return min([at for one in self._members if (at := one.next_deadline()) is not None], default=None)


def _error_of(answer: WireMessage) -> CorgiError | None:
    """Return the error in a heartbeat response, for retrying. ``Membership`` handles a full group itself."""
    if not isinstance(answer, GroupHeartbeatReply):
        return CorgiError("malformed-frame", "unexpected response to a heartbeat")
    error = error_from_number(answer.error, answer.message) if answer.error else None
    return None if error is not None and error.code == FULL else error
