"""Workers: the consumers of a partition that speak the native protocol. Each is a job of the delivery schedule."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple, cast

from corgi.base.errors import NOT_LEADER
from corgi.base.ids import Offset
from corgi.base.jobs.declarations import Declaration
from corgi.base.jobs.settlements import Verdict
from corgi.base.limits import MIB
from corgi.base.ports import ClientSession
from corgi.broker.queues.dispatch.dispatcher import RUN_MAX
from corgi.broker.queues.dispatch.queue_state import Flight
from corgi.broker.queues.dispatch.timed_leases import holder_number
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.storage.reading import pick
from corgi.broker.queues.transitions import State, is_exhausted, transition
from corgi.broker.service.scopes import scoped
from corgi.core.delivery.limits import FRAME_BATCHES, QUANTUM_BYTES
from corgi.core.delivery.turns import Turn
from corgi.core.state.queues.settled import Settled
from corgi.wire.queue_bounds import ROOM_MAX, SLEEP_SESSIONS_MAX
from corgi.wire.queue_messages import Continuing, Taken, WorkEnded

TAKEN_MAX = 500  # messages that a worker takes at once
FIRST = 64  # a reader's initial credit; it grows by one for each message that the reader settles
OUT_BYTES_MAX = 4 * MIB  # in flight at one worker, approximately; one message may be larger
REFILLED_CREDIT_MAX = 256  # a worker with more messages in flight has enough work for the duration of a write
MESSAGE_COST = 1_024  # dispatching a message takes about as long as sending this many bytes


class Attachment(NamedTuple):
    """What a client stated when it attached a worker."""

    client: ClientSession
    number: int
    credit: int
    timeout_ms: int
    session: str  # the name in the log, which the workers of one client may share
    delegated: tuple[Offset, ...] = ()  # the messages that it holds, if other connections settle them
    sleeps: bool = False  # it does not renew its lease while it holds nothing
    lends: bool = False  # other connections settle its messages
    attempts_max: int = 0  # see ``Work``
    host: str = ""
    release: str = ""
    declaration: Declaration | None = None
    held_resets: int = -1  # the group's count of resets when it received its messages; -1 until that is known


class Worker:
    """One worker of a consumer group in one partition.

    Attributes:
        queue: The only queue that it reads, or None if it takes from all queues.
        out: Its messages in flight.
        acknowledging: Those whose acknowledgement is being written. They do not count against its credit.
        started: When the messages that it has reported starting did so, on the steady clock. Some may no longer be in
            flight.
        continuing: When the jobs started that it has acknowledged and still runs, on the steady clock.
        cancelled: The messages that were cancelled while it held them; see ``to_cancel``.
        inherited: Those that it held before it was attached here. Another worker may have run them meanwhile.
        ready: Its session is in the log, and this node was confirmed as the leader.
        named_at: When it became ready or was last named in a heartbeat.
        woken_at: When it last received messages while it had none, if it may sleep.
    """

    __slots__ = (
        "_given", "_given_bytes", "_size", "_taken", "_waiting", "acknowledging", "at", "attachment", "cancelled",
        "client", "continuing", "ended", "inherited", "name", "named_at", "out", "queue", "queued", "ready", "scope",
        "started", "woken_at",
    )  # fmt: skip
    urgent = True
    run_max = RUN_MAX

    def __init__(self, at: GroupConsumers, name: str, queue: int | None, attachment: Attachment) -> None:
        self.at = at
        self.scope = at.scope
        self.name = name
        self.queue = queue
        self.attachment = attachment
        self.client = attachment.client
        self.out: dict[Offset, Flight] = {}
        self.acknowledging: frozenset[Offset] = frozenset()
        self.started: dict[Offset, int] = {}
        self.continuing: dict[Offset, int] = {}
        self.cancelled: set[Offset] = set()
        self.inherited: set[Offset] = set()
        self.ready = False
        self.named_at = self.woken_at = 0.0
        self.ended = False
        self.queued = False
        self._taken: list[Offset] = []  # and not sent yet
        self._given = 0
        self._given_bytes = 0
        self._size = 1.0  # moving average of the message size
        self._waiting = False  # for a read from disk

    def expires_at(self, heard_at: float) -> float:
        """Return when its session times out, if its client was last heard at ``heard_at``.

        A worker that may sleep has a whole session timeout to wake up, and much longer while nobody waits for it.
        """
        timeout_s = self.attachment.timeout_ms / 1000
        if not self.ready:
            return heard_at + timeout_s
        since = min(heard_at, self.named_at)
        if self.attachment.sleeps and not (self.out or self.at.dispatch.blocked):
            return since + SLEEP_SESSIONS_MAX * timeout_s
        return max(since, self.woken_at) + timeout_s

    def reattach(self, attachment: Attachment) -> None:
        """Continue under a new attachment. Deliveries that were in transit to the old one are lost."""
        self.attachment = attachment
        self.client = attachment.client
        self.ready = False
        self._taken = []

    def note_started(self, offsets: Iterable[Offset], age_ms: int = 0) -> None:
        """Record that these messages have started, so that the worker's death counts as a crash of theirs."""
        started_ms = self.at.steady_ms() - age_ms
        for offset in offsets:
            self.started.setdefault(offset, started_ms)
        if len(self.started) > (ROOM_MAX if self.at.dispatch.blocked else 2 * len(self.out)):  # reports are not in out
            self.started = {offset: ms for offset, ms in self.started.items() if offset in self.out}

    def spent(self, reported: Iterable[int] | None, *, withdrawn: bool = False) -> set[int]:
        """Return the messages that may have started. Without ``Work.spent``, only a revocation rules any out."""
        if reported is None and not (withdrawn or self.cancelled):
            return set(self.out)
        return {*(reported or ()), *self.started, *self.acknowledging, *self.cancelled}

    def is_revoked(self) -> bool:
        """Return whether the consumer group has been reset since the worker received its messages."""
        return self.attachment.held_resets not in (-1, self.at.dispatch.settled.resets)

    def running_alone(self) -> set[Offset]:
        """Return the messages that it has started in isolation. Only they use an attempt if it dies."""
        return self.at.crashes.isolated(self.at.dispatch.settled.tries) & self.started.keys() & self.out.keys()

    def last_attempts(self) -> dict[Offset, int]:
        """Return the unsettled messages whose last attempt its death uses, with the number of that attempt."""
        dispatch = self.at.dispatch
        found = {}
        for offset in sorted(self.running_alone()):
            tried = dispatch.settled.tries.get(offset)
            attempt = transition(State.STARTED, Verdict.LAPSE, tried.attempts if tried else 0).attempts
            if is_exhausted(attempt, self.attachment.attempts_max) and not dispatch.is_gone(offset):
                found[offset] = attempt
        return found

    def note_continuing(self, jobs: Sequence[Continuing]) -> None:
        """Replace the jobs that it runs after their acknowledgement."""
        now_ms = self.at.steady_ms()
        self.continuing = {offset: now_ms - max(age_ms, 0) for offset, age_ms, _ in jobs}
        self.cancelled.update([offset for offset, _, cancelled in jobs if cancelled])

    def to_cancel(self) -> tuple[Offset, ...]:
        """Return the cancelled messages that it has not released yet."""
        settled = self.at.dispatch.settled
        if settled.cancelled:
            self.cancelled.update(self.cancelled_in(settled))
        held = {offset for offset in self.cancelled if offset in self.out and settled.has(offset)}
        self.cancelled = held.union(self.cancelled.intersection(self.continuing))
        return tuple(sorted(self.cancelled))

    def cancelled_in(self, settled: Settled) -> list[Offset]:
        """Return the jobs that the log says were cancelled while it held them, also under earlier leaders."""
        number = holder_number(self.name)
        return [Offset(offset) for offset, holder in settled.cancelled.items() if holder == number]

    def refill(self, acknowledged: Sequence[Offset], *, is_last: bool) -> None:
        """Replace these messages now, so that the worker has work while their acknowledgement is written.

        They stay in flight until then, and with them their queues. ``is_last``: no stored message can replace them.
        """
        if self.queue is None and min(self.attachment.credit, len(self.out)) <= REFILLED_CREDIT_MAX and not self.ended:
            self.acknowledging = frozenset(self.out.keys() & acknowledged)
            if not (is_last and self in self.at.idle):
                self.at.part.wake(self)

    def end(self, error: int, text: str, *, timed_out: bool = False) -> None:
        """Deliver nothing more, and notify the client."""
        if not self.ended:
            self.ended = True
            self.notify_ended(error, text, timed_out=timed_out)

    def notify_ended(self, error: int, text: str, *, timed_out: bool = False) -> None:
        if not self.client.closed:
            self.client.push(WorkEnded(self.attachment.number, error, text, (), timed_out), ())

    def request_reattach(
        self, error: int = NOT_LEADER, text: str = "report the messages in flight again", *, revoked: bool = False
    ) -> None:
        """Ask the client to attach again, and report its messages in flight and the keys of deleted ones."""
        if not self.ended and not self.client.closed:
            unnamed = self.at.dispatch.handover.unnamed(self)
            ended = WorkEnded(self.attachment.number, error, text, unnamed, revoked=revoked, cancelled=self.to_cancel())
            self.client.push(ended, ())

    def notify_released(self, offsets: Iterable[Offset]) -> None:
        """Report that a request with a receipt has taken these messages from the worker."""
        if not (self.ended or self.client.closed):
            self.client.push(Taken(self.attachment.number, (), settled=tuple(sorted(offsets))), ())

    def value_ready(self) -> None:
        self._waiting = False
        if not self.ended:
            self.at.part.wake(self)

    def parked(self) -> None: ...

    @scoped(bool)
    def run(self, turn: Turn) -> bool:
        """Send the next messages, and return whether more can be sent at once."""
        if self.ended or not self.ready or self._waiting or self.client.closed:
            self._pass_on_wakeup()
            return False
        if self.at.absent:
            self.at.dispatch.delivery.wake_later(self)
            return False
        self._taken = list(filter(self.out.__contains__, self._taken))  # the rest returned with a failed one
        if not self._taken:
            self._take()
            turn.spend(1, len(self._taken) * MESSAGE_COST + self.at.dispatch.take_cost())
        if not self._taken:
            return False
        self._send(turn)
        if self._taken or self._credit() <= 0:
            return bool(self._taken)
        if self.queue is None and not (self.acknowledging or self.ended) and self.at.is_drained:
            self.at.idle[self] = None
            return False
        return True

    def _pass_on_wakeup(self) -> None:
        """Wake an idle worker, because this one may have been woken in its place and cannot take anything."""
        if self.queue is None:
            self.at.pass_on_wakeup()

    def _credit(self) -> int:
        credit = min(self.attachment.credit, max(int(OUT_BYTES_MAX / self._size), 1))
        if self.queue is not None:
            credit = min(credit, FIRST + self._given - len(self.out))
        elif self.acknowledging:
            credit += min(len(self.out.keys() & self.acknowledging), credit)
        return credit - len(self.out)

    def _take(self) -> None:
        at, credit = self.at, min(self._credit(), TAKEN_MAX)
        if credit <= 0:
            self._pass_on_wakeup()
            return
        if self.queue is None:
            at.scan()
        was_empty = not self.out
        self._taken = sorted(at.dispatch.delivery.take(self, credit))
        if self.acknowledging and not self._taken:
            self._taken = at.dispatch.delivery.take_more(self, self.acknowledging, credit)
        if was_empty and self._taken and self.attachment.sleeps:
            self.woken_at = at.part.shared.host.clock.now()
        if not self._taken and self.queue is None:
            at.idle[self] = None
        elif at.dispatch.delivery.spare:
            self._pass_on_wakeup()

    def _frame_bytes(self, turn: Turn) -> int:
        """Return the size of the next frame, behind which the response to a heartbeat must wait.

        The first frames are small. By their end, a client on a narrow link has measured it and lowered its credit.
        """
        size = max(turn.bytes, 1)
        return min(size, QUANTUM_BYTES) if self._given_bytes < OUT_BYTES_MAX else size

    def _send(self, turn: Turn) -> None:
        tries = self.at.dispatch.settled.tries
        picked = pick(self.at, self._taken, self, self._frame_bytes(turn), self.queue)
        self._waiting = picked.waiting
        if picked.error is not None:
            self.end(picked.error.kind.number, picked.error.message)
        if picked.offsets:
            sent = picked.offsets
            failed = [(Offset(offset), tried) for offset, tried in tries.among(sent).items()]
            attempts = tuple([(offset, tried.attempts) for offset, tried in failed])
            orphans = tuple([offset for offset, tried in failed if tried.suspect])
            if self.started:
                for offset in self.started.keys() & sent:
                    del self.started[offset]
            self._given += len(sent)
            self._given_bytes += picked.size
            self._size += (picked.size / len(sent) - self._size) / 2
            turn.spend(len(picked.lengths) + FRAME_BATCHES, picked.size)
            unordered = self.at.dispatch.in_flight.unordered_keys_of(sent)
            crashes = self.at.crashes.of(orphans) if orphans else ()
            taken = Taken(self.attachment.number, tuple(picked.lengths), attempts, orphans, (), unordered, crashes)
            self.client.push(taken, picked.buffers)
        else:
            turn.spend(FRAME_BATCHES, 0)  # the messages are being read, or were expired or deleted


def awaits_reports(work: GroupConsumers) -> bool:
    """Return whether this leader has yet to learn which jobs the workers of an earlier one hold."""
    return bool(work.absent) or any(isinstance(report.taker, Worker) for report in work.dispatch.handover.reports)


def revoked_messages(work: GroupConsumers) -> set[Offset]:
    """Return the messages that workers still hold, although a reset has revoked them."""
    workers = cast("Iterable[Worker]", work.workers.values())
    return {offset for worker in workers if worker.is_revoked() for offset in worker.out}


def is_waiting_suspect(consumers: GroupConsumers, offset: Offset) -> bool:
    """Return whether a worker holds this suspect, and has not started it. Such a start is reported in advance."""
    tried = consumers.dispatch.settled.tries.get(offset)
    if tried is None or not tried.suspect:
        return False
    taker = consumers.dispatch.in_flight.taker_of(offset)
    return isinstance(taker, Worker) and offset not in taker.started


def continuing_jobs(consumers: GroupConsumers) -> dict[Offset, Worker]:
    """Return the jobs that run although they are acknowledged, with their workers."""
    workers = cast("Iterable[Worker]", consumers.workers.values())
    return {offset: worker for worker in workers for offset in worker.continuing}
