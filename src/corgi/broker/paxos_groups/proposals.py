"""This node's commands for one Paxos group, from submission until they are applied.

The rules (docs/internals/consensus.md): a forward names its ballot. Only the origin resubmits a command. It does so
after applying the first slot of a newer leader without having seen the command, or to the same leader if a forward may
have been lost. The state machine drops the second copy by its command id. Success is reported only after the command is
applied here. A fenced command (``service.fence``) is proposed only in its ballot, and never forwarded or resubmitted.

How order survives a takeover:

1. A producer's batches 0-9 and 10-19 go out in two commands.
2. The leader dies. The first command becomes a no-op, and the second is chosen.
3. When applied, the second leaves a sequence break, so it is rejected and changes no state.
4. The first is still unresolved on this node, so the node keeps the rejected part.
5. When the new leader's epoch record is applied, both are resubmitted in their original order.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from operator import attrgetter

from corgi.base import errors
from corgi.base.batches.batch import HEADER_BYTES, parse_header
from corgi.base.cluster.command import (
    COMMAND_HEADER_BYTES,
    Body,
    Buffer,
    CommandKind,
    encode_command,
    encode_data,
    is_atomic,
    iter_data,
)
from corgi.base.ids import Ballot, GroupId, NodeId, Origin, ballot_node
from corgi.base.limits import FORWARD_RETRY_S, PENDING_BYTES_MAX, RETRANSMIT_MAX_S, SLOW_BYTES_S, VALUE_BYTES_MAX
from corgi.broker.paxos_groups.batching import SharedCommand
from corgi.broker.paxos_groups.command_queue import CommandQueue
from corgi.broker.service.scopes import Scopes
from corgi.core.state.outcomes import AppendResult, Outcome

DEPOSED = "another leader has taken over"
BREAK_RETRIES_MAX = 20
LATE_RETRIES_MAX = 3  # for a break that was reported late, and so may not be the producer's fault
NO_FENCE = Ballot(0)

Done = Callable[[Outcome], None]


class Pending:
    """A command without an outcome. ``ballot`` is that of the leader it was sent to, or 0 while it is queued."""

    __slots__ = (
        "attempts", "ballot", "counter", "deadline", "done", "encoded", "fence", "given_at", "kind", "leader_ack",
        "lost", "order", "partial", "repeats", "resolved", "turn",
    )  # fmt: skip

    def __init__(
        self,
        kind: CommandKind,
        counter: int,
        encoded: bytes,
        done: Done,
        deadline: float,
        leader_ack: Callable[[], None] | None,
    ) -> None:
        self.kind = kind
        self.counter = counter
        self.order = counter  # position in the queue; kept when the command is resubmitted
        self.encoded = encoded
        self.done = done
        self.deadline = deadline
        self.leader_ack = leader_ack
        self.ballot = Ballot(0)
        self.fence = Ballot(0)  # the only ballot that may propose it, or 0
        self.given_at = 0.0
        self.repeats = 0  # times it was resent because the outcome was overdue
        self.lost = False  # the connection on which it was forwarded broke
        self.turn = 0  # the order in which commands were sent to leaders
        self.attempts = 0
        self.resolved = False
        self.partial: tuple[Outcome, tuple[int, ...]] | None = None  # the first outcome, and the appends being retried


class Proposals:
    """This node's unresolved commands in one group, in order."""

    def __init__(
        self,
        group: GroupId,
        origin: Origin,
        count: Callable[[str, int], None],
        large_bytes: int = VALUE_BYTES_MAX,
    ) -> None:
        self.group = group
        self.origin = origin
        self.submitted_bytes = 0  # of all commands so far
        self.pending_bytes = 0
        self.bytes_given = 0  # the part of pending_bytes that was sent to a leader
        self.large_bytes_given = 0  # the part of bytes_given that is in large commands
        self.large_bytes = large_bytes
        self._count = count
        self._counter = 0
        self._resolved = 1  # every counter below this has an outcome
        self._unresolved: dict[int, Pending] = {}  # by counter, ascending
        self.queue = self._make_queue(())
        self._soonest = float("inf")
        self._turn = 0
        self._applied_ballot = Ballot(0)  # of the last epoch record that was applied
        self._resolved_early_to = 0  # commands up to this counter were unresolved when one was resolved out of order
        self.fence = Ballot(0)  # the oldest ballot that fences a queued command, or 0; see ``depose``
        self.abandoned_to = 0  # 0, or the last counter when a command was given up that may still be applied
        self.due_at = 0.0  # the queued commands need no value of their own before this time
        self.shared: SharedCommand | None = None  # this iteration's small batches; goes after everything queued

    def __len__(self) -> int:
        return len(self._unresolved)

    def counters(self) -> list[int]:
        """Return the counters of the commands that have no outcome yet."""
        return list(self._unresolved)

    @property
    def queued(self) -> bool:
        return self.queue.waiting > 0

    @property
    def full(self) -> bool:
        return self.pending_bytes >= PENDING_BYTES_MAX

    @property
    def last_counter(self) -> int:
        """The counter of the newest command without an outcome, or 0."""
        return next(reversed(self._unresolved), 0)

    def is_pending(self, counter: int) -> bool:
        return counter in self._unresolved

    def has_resolved(self, counter: int) -> bool:
        """Return whether every command up to this one has an outcome."""
        return next(iter(self._unresolved), inf) > counter

    def ordered_after(self, counter: int) -> None:
        """Record that a barrier with this counter was applied. No command that was given up before can follow it."""
        if counter > self.abandoned_to:
            self.abandoned_to = 0

    def hurry(self) -> None:
        """Let all commands so far leave in this iteration, because a barrier waits for them."""
        self.close()
        self.due_at = 0.0

    def submit(
        self,
        kind: CommandKind,
        body: Body,
        done: Done,
        deadline: float,
        leader_ack: Callable[[], None] | None = None,
        *,
        fence: Ballot = NO_FENCE,
        flags: int = 0,
        due_at: float = 0.0,
    ) -> None:
        """Queue a command; ``done`` is called exactly once. Until ``due_at``, it may wait for other commands."""
        if self.shared is not None:
            self.close()
        if due_at < self.due_at or not self.queue.waiting:
            self.due_at = due_at
        pending = Pending(kind, self._next(), b"", done, deadline, leader_ack)
        if fence:
            pending.fence, self.fence = fence, self.fence or fence
        self._add(pending, body, flags)
        self.queue.put(pending)

    def open_shared(self, timeout_s: float, deadline: float, scopes: Scopes) -> SharedCommand:
        """Open a shared command for small batches. ``close`` must be called before the iteration ends."""
        if self.shared is not None:
            self.close()
        self.shared = SharedCommand(timeout_s, deadline, scopes)
        return self.shared

    def close(self) -> None:
        """Queue the open shared command, if any."""
        shared, self.shared = self.shared, None
        if shared is not None:
            self.submit(CommandKind.DATA, shared.body(), shared.applied, shared.deadline)

    def internal_id(self) -> int:
        """Return an id for a command that the node proposes outside this queue, and that nothing waits for."""
        return self._next()

    def resolved_mark(self) -> int:
        """Return the counter below which every command has an outcome or was abandoned."""
        unresolved, resolved = self._unresolved, self._resolved
        while resolved < self._counter and resolved not in unresolved:
            resolved += 1
        self._resolved = resolved
        return resolved

    def _next(self) -> int:
        self._counter += 1
        return self._counter

    def _add(self, pending: Pending, body: Body, flags: int = 0) -> None:
        counter = pending.counter
        pending.encoded = encode_command(pending.kind, self.origin, counter, self.resolved_mark(), body, flags)
        self._unresolved[counter] = pending
        size = len(pending.encoded)
        self.submitted_bytes += size
        self.pending_bytes += size
        if pending.deadline < self._soonest:
            self._soonest = pending.deadline

    def renew(self, origin: Origin) -> list[Pending]:
        """Switch to a new origin. Return the commands pending under the old one, whose outcomes stay unknown."""
        self.origin = origin
        given_up = list(self._unresolved.values())
        for pending in given_up:
            self._abandon(pending)
        return given_up

    def take(
        self, bytes_max: int, commands_max: int, ballot: Ballot, now: float, size_max: float = inf
    ) -> list[Pending]:
        """Remove and return the next commands for the leader of ``ballot``.

        Those above ``size_max`` stay, like in ``CommandQueue.take``.
        """
        while taken := self.queue.take(bytes_max, commands_max, size_max):
            waiting = [pending for pending in taken if not pending.resolved]
            if waiting:
                for pending in waiting:
                    self._give(pending, ballot, now)
                return waiting
        return []

    def _give(self, pending: Pending, ballot: Ballot, now: float) -> None:
        pending.ballot = ballot
        pending.given_at = now
        pending.lost = False
        self._count_given(pending, 1)
        self._turn += 1
        pending.turn = self._turn

    def _count_given(self, pending: Pending, sign: int) -> None:
        size = len(pending.encoded)
        self.bytes_given += sign * size
        if size > self.large_bytes:
            self.large_bytes_given += sign * size

    def resolve(self, outcome: Outcome, *, late: bool = False) -> None:
        """Deliver the outcome of an applied command, or retry the appends that failed on a break of this node's making.

        ``late`` means that the outcome arrived out of order, so the command that was missing before a break may have
        been resolved since.
        """
        pending = self._unresolved.get(outcome.counter)
        if pending is None:
            return
        appends = outcome.appends
        if len(appends) == 1 and not (appends[0].error or late or pending.partial):  # the usual case
            self._drop(pending)
            pending.done(outcome)
            return
        if late:
            self._resolved_early_to = self._counter
        late = pending.counter <= self._resolved_early_to and pending.attempts < LATE_RETRIES_MAX
        breaks = self._own_breaks(pending, outcome, late=late) if outcome.appends else ()
        if breaks and pending.attempts < BREAK_RETRIES_MAX:
            self._keep_breaks(pending, outcome, breaks)
            return
        self._drop(pending)
        pending.done(_merged(pending, outcome))

    def _drop(self, pending: Pending) -> None:
        del self._unresolved[pending.counter]
        pending.resolved = True
        self.pending_bytes -= len(pending.encoded)
        if pending.ballot:
            self._count_given(pending, -1)

    def _abandon(self, pending: Pending) -> None:
        self._drop(pending)
        if pending.given_at and pending.kind is not CommandKind.BARRIER:
            self.abandoned_to = self._counter

    def _own_breaks(self, pending: Pending, outcome: Outcome, *, late: bool) -> tuple[int, ...]:
        """Return the appends rejected for a break whose missing predecessor is, or may have been, unresolved here."""
        refused = [i for i, result in enumerate(outcome.appends) if result.error == errors.OUT_OF_ORDER_SEQUENCE]
        if not refused or pending.fence:
            return ()
        whole = is_atomic(pending.encoded)
        if whole and not _has_placeholder(pending.encoded):
            return ()
        mine = _producers(pending.encoded)
        earlier: set[tuple[int, int, int]] = set()
        for other in self._earlier(pending):
            earlier.update(_producers(other.encoded))
        breaks = tuple(i for i in refused if late or mine[i] in earlier)
        return tuple(refused) if breaks and whole else breaks

    def _earlier(self, pending: Pending) -> Iterator[Pending]:
        """Yield the unresolved DATA commands that were submitted before this one."""
        for other in self._unresolved.values():
            if other.order < pending.order and other.kind is CommandKind.DATA:
                yield other

    def _keep_breaks(self, pending: Pending, outcome: Outcome, breaks: Sequence[int]) -> None:
        """Keep the rejected appends under a new id at their old position, to be resent after their predecessor."""
        self._count("own_gaps", 1)
        appends = list(iter_data(pending.encoded))
        body: Buffer = encode_data([appends[i] for i in breaks])
        if is_atomic(pending.encoded):
            body = memoryview(pending.encoded)[COMMAND_HEADER_BYTES:]
        self._drop(pending)
        again = Pending(pending.kind, self._next(), b"", pending.done, pending.deadline, None)
        self._add(again, body)
        again.order = pending.order
        again.attempts = pending.attempts + 1
        again.repeats = pending.repeats
        if all(other.ballot == 0 or other.turn > pending.turn for other in self._earlier(pending)):
            # Its predecessors have been resent already, or are about to be, so it can follow them.
            self.queue = self._make_queue((*self.queue, again))
        else:
            again.ballot = pending.ballot
            again.given_at = pending.given_at
            self._count_given(again, 1)
        again.partial = (
            _merged(pending, outcome),
            tuple(breaks) if pending.partial is None else _compose(pending, breaks),
        )

    def new_leader(self, ballot: Ballot) -> None:
        """Resubmit the commands sent to older leaders, now that the epoch record of ``ballot`` is applied."""
        self._applied_ballot = ballot
        overtaken = [pending for pending in self._unresolved.values() if 0 < pending.ballot < ballot]
        self._again([pending for pending in overtaken if not pending.fence])
        self._fail_fenced([pending for pending in overtaken if pending.fence])

    def depose(self, ballot: Ballot) -> None:
        """Fail the queued commands that another ballot fences. This node leads in ``ballot``, or not at all if 0."""
        stale = [pending for pending in self.queue if pending.fence not in (0, ballot) and not pending.resolved]
        self.fence = ballot
        self._fail_fenced(stale)

    def _fail_fenced(self, stale: list[Pending]) -> None:
        """Report "not-leader". A command that was proposed may have been applied in its ballot, unseen by this node."""
        if not stale:
            return
        self._count("commands_fenced", len(stale))
        for pending in stale:
            self._drop(pending)
        self.queue = self._make_queue(self.queue)
        for pending in stale:
            pending.done(Outcome(self.origin, pending.counter, errors.NOT_LEADER, (), -1, DEPOSED))

    def peer_lost(self, peer: NodeId) -> None:
        """Mark the commands forwarded to a peer as possibly lost, because its connection broke."""
        for pending in self._unresolved.values():
            if ballot_node(pending.ballot) == peer:
                pending.lost = True

    def retry_forwards(
        self, ballot: Ballot, now: float, *, linked: bool = True, is_answered: Callable[[float], bool] = lambda _: True
    ) -> bool:
        """Requeue overdue forwards to the leader of ``ballot``. Return whether there were any.

        A connection loses nothing while it is up, so a command is resent only if ``is_answered`` says, for the time
        of its forward, that neither it nor its outcome is on the way. Its timeout doubles with each resend.

        If the leader is ``linked``, perhaps by a new connection, commands sent on a broken one are resent without
        waiting. So are those that went out in a ballot that had already ended, because this node applied an epoch
        record before it heard of that leader.
        """
        if not ballot:
            return False  # commands without a ballot are still queued
        written_s = self.bytes_given / SLOW_BYTES_S

        def is_overdue(pending: Pending) -> bool:
            return now - pending.given_at > _patience_s(pending) + written_s and is_answered(pending.given_at)

        ended_below = min(ballot, self._applied_ballot)
        misdirected = [pending for pending in self._unresolved.values() if 0 < pending.ballot < ended_below]
        doubtful = [pending for pending in misdirected if not pending.fence]
        doubtful += [
            pending
            for pending in self._unresolved.values()
            if pending.ballot == ballot and not pending.fence and ((linked and pending.lost) or is_overdue(pending))
        ]
        for pending in doubtful:
            pending.repeats += 1
        self._again(doubtful)
        return bool(doubtful)

    def _again(self, doubtful: list[Pending]) -> None:
        if not doubtful:
            return
        self._count("resubmitted", len(doubtful))
        for pending in doubtful:
            pending.ballot = Ballot(0)
            self._count_given(pending, -1)
        self.queue = self._make_queue((*doubtful, *self.queue))

    def _make_queue(self, queued: Iterable[Pending]) -> CommandQueue[Pending]:
        """Build a queue of the unresolved commands, in their original submission order."""
        waiting = sorted((pending for pending in queued if not pending.resolved), key=lambda pending: pending.order)
        return CommandQueue(attrgetter("encoded"), waiting)

    def refuse(self, which: Callable[[Buffer], bool], reason: int) -> list[tuple[Pending, Outcome]]:
        """Drop the queued commands for which ``which`` returns True. Return them with the outcomes to report."""
        refused = [pending for pending in self.queue if not pending.resolved and which(pending.encoded)]
        outcomes: list[tuple[Pending, Outcome]] = []
        for pending in refused:
            self._abandon(pending)
            error = reason if not pending.given_at and pending.partial is None else errors.TIMEOUT
            outcomes.append((pending, Outcome(self.origin, pending.counter, error, (), -1)))
        self.queue = self._make_queue(self.queue)
        return outcomes

    def expire(self, now: float, reason: int) -> None:
        """Fail the commands that are past their deadline. Their outcome is unknown, and they are never resubmitted."""
        if now < self._soonest:
            return
        late = [p for p in self._unresolved.values() if p.deadline <= now]
        for pending in late:
            self._abandon(pending)
        self._soonest = min((p.deadline for p in self._unresolved.values()), default=float("inf"))
        for pending in late:
            error = reason if pending.ballot == 0 and pending.partial is None else errors.TIMEOUT
            pending.done(Outcome(self.origin, pending.counter, error, (), -1))


def _patience_s(pending: Pending) -> float:
    """Return how long to wait for the outcome of a forwarded command."""
    return min(FORWARD_RETRY_S * (1 << pending.repeats), RETRANSMIT_MAX_S)


def _producers(encoded: bytes) -> list[tuple[int, int, int]]:
    """Return (topic, partition, producer id) for each append of an encoded DATA command."""
    found = []
    for topic, partition, batch in iter_data(encoded):
        producer = parse_header(batch).producer_id if len(batch) >= HEADER_BYTES else -1
        found.append((int(topic), partition, producer))
    return found


def _has_placeholder(encoded: bytes) -> bool:
    """Return whether an encoded DATA command holds one producer batch that was split into several appends."""
    for _, _, batch in iter_data(encoded):
        return len(batch) == HEADER_BYTES and not parse_header(batch).record_count
    return False


def _compose(pending: Pending, breaks: Sequence[int]) -> tuple[int, ...]:
    """Map the appends of a repeated retry to their indexes in the original command."""
    assert pending.partial is not None
    indexes = pending.partial[1]
    return tuple(indexes[i] for i in breaks)


def _merged(pending: Pending, outcome: Outcome) -> Outcome:
    """Return the outcome of the whole command, after only some of its appends were retried."""
    if pending.partial is None:
        return outcome
    first, indexes = pending.partial
    appends: list[AppendResult] = list(first.appends)
    for index, result in zip(indexes, outcome.appends, strict=False):
        appends[index] = result
    stored = any(result.error == errors.OK for result in appends)
    error = errors.OK if stored else outcome.error
    return Outcome(first.origin, first.counter, error, tuple(appends), outcome.timestamp_ms, outcome.detail)
