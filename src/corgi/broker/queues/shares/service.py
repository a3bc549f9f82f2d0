"""Share sessions (KIP-932) on the partitions that this node leads: members fetch messages and acknowledge each one.

A member gets one message of a queue at a time, and the next one after acknowledging it. In a topic without queues,
every message is its own queue. A member holds a message until its lock expires. The delivery and the lock are written
to the log before the response is sent. So a new leader respects the lock, and the deliveries to a member that dies
still count.

    request ─▶ apply acknowledgements, take messages ─▶ read them ─▶ write to the log ─▶ response

``locks`` describes how a member settles its messages after a change of leader.

Invariant: while a lock lasts, only one member holds its message, even if the leader changes. The exception is a retry
table with twice its usual capacity, which omits new locks: a new leader does not know those.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush

from corgi.base.errors import INVALID_ARGUMENT, NOT_LEADER, OK, CorgiError
from corgi.base.ids import GroupId, Offset
from corgi.base.ports import ClientSession
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.broker.queues.shares.acquisition import Acquisition
from corgi.broker.queues.shares.dead_letters import NEVER_ACKNOWLEDGED, REJECTED, RELEASED_TOO_OFTEN, ShareDeadLetters
from corgi.broker.queues.shares.locks import forward_acceptance, holder_of, take_over_locks
from corgi.broker.queues.shares.sessions import (
    ACCEPT,
    GAP,
    REJECT,
    RENEW,
    Exchange,
    OnShared,
    Share,
    SharePart,
    ShareRequest,
    ShareSession,
)
from corgi.broker.service.group_settings import LOCKS_MAX, SETTINGS, ShareSettings
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.state.index import PartitionLog
from corgi.state.settled import SettledKey, Settlement, ranges_of

SESSIONS_MAX = 2_000
ACKNOWLEDGEMENTS_MAX = SETTINGS[LOCKS_MAX].maximum  # per partition and request: no member holds more messages
CLOSED_GRACE_S = 3.0  # a member whose connection closes may reconnect within this time
BACKOFF_STEPS = 10  # see _fetch
CHECK_S = 0.1
SESSION_ENDED = "its consumer closed or disconnected"  # the reason for a failed delivery, in traces

_UNKNOWN_MEMBER = CorgiError("unknown-member").kind.number
_NOT_DELIVERED = CorgiError("not-delivered").kind.number

LOOKUP_S = 5.0  # for finding the start of a new group by time

TimeFound = tuple[int, Offset, int]  # an error number, the offset, and its timestamp
FindTime = Callable[[ClientSession, GroupId, PartitionLog, int, float, Callable[[TimeFound], None]], None]


class Shares(Service):
    """Handles ShareFetch and ShareAcknowledge.

    ``load_settings`` calls back, with an error number or 0, once ``settings`` knows the group.
    """

    def __init__(
        self,
        host: ServiceHost,
        led: LedPartitions,
        settings: Callable[[str], ShareSettings],
        load_settings: Callable[[str, Callable[[int], None]], None],
        letters: DeadLetters,
        find_time: FindTime,
    ) -> None:
        self._find_time = find_time
        self.settings = settings
        self._load_settings = load_settings
        self._host = host
        self._led = led
        self._dead_letters = ShareDeadLetters(host, led, letters)
        self._acquisition = Acquisition(host, self._dead_letters)
        self._sessions: dict[tuple[str, str], ShareSession] = {}
        self._deadlines: list[tuple[float, int, Exchange]] = []  # a heap of fetches that wait for messages
        self._sequence = 0
        self._check_at = 0.0
        led.when_ended.append(self._leadership_lost)

    # -- sessions -----------------------------------------------------------------------------------------------------

    def exchange(self, client: ClientSession, request: ShareRequest, done: OnShared) -> None:
        """Apply a request's acknowledgements and fetch for it. Raises CorgiError if the session cannot continue."""
        session = self._session(client, request)
        exchange = Exchange(client, session, request, done)
        for key in request.forgotten:
            session.partitions.pop(key, None)
            if (share := session.shares.get(key)) is not None:
                share.wanted = False
        for requested in request.parts:
            key = requested.topic, requested.partition
            part = exchange.parts[key] = SharePart(*requested, requested=True)
            share = session.shares.get(key)
            if share is not None and not share.ended:
                part.share = share
                share.wanted = True
            else:
                exchange.pending += 1
                self._join(exchange, part)
        if request.fetch:
            self._rejoin(exchange)
        self._partition_ready(exchange)

    def _rejoin(self, exchange: Exchange) -> None:
        """Attach the session's partitions that were refused or lost, or report the error again."""
        session = exchange.session
        session.partitions |= dict.fromkeys(exchange.parts)
        for key in [key for key in session.partitions if key not in exchange.parts]:
            if (share := session.shares.get(key)) is None or share.ended:
                session.shares.pop(key, None)
                part = exchange.parts[key] = SharePart(*key, requested=False)
                exchange.pending += 1
                self._join(exchange, part)

    def _session(self, client: ClientSession, request: ShareRequest) -> ShareSession:
        name = request.group, request.member
        session = self._sessions.get(name)
        if request.epoch == 0 and session is not None:  # the member keeps its locks, and may still acknowledge
            self._end_fetch(session)
            session.partitions.clear()
            for share in session.shares.values():
                share.restart()
        elif request.epoch == 0:
            if len(self._sessions) >= SESSIONS_MAX:
                raise CorgiError("too-many-subscriptions", f"a node serves at most {SESSIONS_MAX} share sessions")
            session = self._sessions[name] = ShareSession(request, client)
        elif session is None:
            raise CorgiError("unknown-member", f"{request.member!r} has no share session on this node")
        elif 0 < request.epoch != session.epoch + 1:
            raise CorgiError("generation-over", f"the next session epoch is {session.epoch + 1}, not {request.epoch}")
        session.epoch = request.epoch if request.epoch < 2**31 - 1 else 0
        session.client = client
        session.lost_at = None
        return session

    def _join(self, exchange: Exchange, part: SharePart) -> None:
        """Attach the session to a partition. If the group is new there, first log where it starts."""
        session = exchange.session

        def refused(error: int, text: str) -> None:
            part.error, part.text = error, text
            self._partition_ready(exchange)

        def go(partition: Partition) -> None:
            if self._host.groups[partition.group].machine.settled.find(
                SettledKey(session.group, part.topic, part.partition)
            ):
                joined(OK, "")
                return
            start = self.settings(session.group).start
            if isinstance(start, int):  # a duration
                since_ms, deadline = max(self._host.wall_ms() - start, 0), self._host.clock.now() + LOOKUP_S
                found = partial(begin, partition)
                self._find_time(exchange.client, partition.group, partition.log, since_ms, deadline, found)
            else:  # -1 stands for the start of the log
                latest = start == "latest" or not (start or partition.queues)
                begin(partition, (OK, partition.log.end if latest else Offset(-1), -1))

        def begin(partition: Partition, found: TimeFound) -> None:
            if found[0] or self._led.partitions.get((part.topic, part.partition)) is not partition:
                refused(found[0] or NOT_LEADER, "the start of the share group could not be looked up")
            else:
                self._led.write_settlement(partition, session.group, Settlement(start=found[1]), joined)

        def joined(error: int, text: str) -> None:
            partition = self._led.partitions.get((part.topic, part.partition))
            if self._sessions.get((session.group, session.member)) is not session:
                refused(_UNKNOWN_MEMBER, "the share session has been closed")
            elif error or partition is None:
                refused(error or NOT_LEADER, text)
            else:
                part.share = session.shares[part.topic, part.partition] = self._attach(session, partition)
                self._partition_ready(exchange)

        def loaded(error: int) -> None:
            if error:
                refused(error, "the share group's settings could not be read")
            else:
                self._led.with_partition(part.topic, part.partition, go, refused)

        self._load_settings(session.group, loaded)

    def _attach(self, session: ShareSession, partition: Partition) -> Share:
        work = self._led.consumers_of(partition, session.group)
        work.read_committed = self.settings(session.group).read_committed
        share: Share | None = work.shares.get(session.member)
        if share is not None and share.session is session and not share.ended:
            return share  # an earlier request has attached it in the meantime
        if share is not None:
            self._detach(share)
        share = work.shares[session.member] = Share(self.resume, work, session)
        take_over_locks(self._host, share)
        return share

    def _detach(self, share: Share) -> None:
        """Release the member's messages in one partition. Their deliveries count, as in Kafka.

        Otherwise a message that makes its consumer close would be redelivered forever.
        """
        if share.ended:
            return
        share.ended = True
        work = share.at
        held = [offset for offset in share.locks if offset in share.out and share.deliveries(offset)]
        work.dispatch.give_back(share)
        work.dispatch.leave(share)
        work.idle.pop(share, None)
        if work.shares.get(share.name) is share:
            del work.shares[share.name]
        if left := sorted(self._bury_exhausted(share, held)):  # end the locks in the log, for the next leader
            tries = tuple([(offset, 0, share.deliveries(offset)) for offset in left])
            why = tuple([(offset, SESSION_ENDED) for offset in left])
            settlement = Settlement(tries=tries, by=share.session.by, why=why)
            self._led.write_settlement(work.part, work.name, settlement)
        work.wake_consumers()

    def _bury_exhausted(self, share: Share, offsets: list[Offset]) -> list[Offset]:
        """Dead-letter those of these unacknowledged messages that have had their last delivery; return the others."""
        limit = self.settings(share.session.group).attempts
        if exhausted := [offset for offset in offsets if share.deliveries(offset) >= limit]:
            self._dead_letters.bury(share.at, {NEVER_ACKNOWLEDGED: exhausted})
        return [offset for offset in offsets if share.deliveries(offset) < limit]

    def _close(self, session: ShareSession) -> None:
        for share in session.shares.values():
            self._detach(share)
        session.shares.clear()
        if self._sessions.get((session.group, session.member)) is session:
            del self._sessions[session.group, session.member]
        self._end_fetch(session)

    def _end_fetch(self, session: ShareSession) -> None:
        """Answer the waiting fetch with what it has. If it waits for the disk, it has acknowledgements left to log."""
        exchange, session.fetching = session.fetching, None
        if exchange is None:
            return
        for part in exchange.parts.values():
            if part.share is not None and not part.share.ended:
                part.share.give_back(part.taken)
            part.taken = []
        self._write(exchange)

    # -- one request --------------------------------------------------------------------------------------------------

    def _partition_ready(self, exchange: Exchange) -> None:
        """Continue once all partitions of the request are attached or refused."""
        exchange.pending -= 1
        if exchange.pending or exchange.ended:
            return
        for part in exchange.parts.values():
            if part.acknowledgements:
                self._acknowledge(exchange.session, part)
        if exchange.request.fetch and exchange.request.epoch >= 0:
            self._fetch(exchange)
        else:
            self._write(exchange)

    def _fetch(self, exchange: Exchange) -> None:
        session = exchange.session
        self._end_fetch(session)
        # Some clients send acknowledgements only after their pending fetch returns. So a member that holds messages
        # waits only 0, 1, 3, 7 ... ms for more.
        holds = any(share.out for share in session.shares.values())
        backoff_s = (2**session.empty - 1) / 1000 if holds else exchange.request.wait_s
        exchange.deadline = self._host.clock.now() + min(exchange.request.wait_s, backoff_s)
        session.fetching = exchange
        self.resume(session)

    def _acknowledge(self, session: ShareSession, part: SharePart) -> None:
        """Apply the acknowledgements for one partition, all of them or none."""
        share, settings = part.share, self.settings(session.group)
        if share is None:
            part.ack_error = part.error or NOT_LEADER
            return
        kinds = _kinds_by_offset(part)
        if kinds is None:
            part.ack_error = INVALID_ARGUMENT
            return
        highest = RENEW if settings.renew_enabled else REJECT
        if not all(
            offset in share.out and offset in share.locks and GAP <= kinds[offset] <= highest for offset in kinds
        ):
            part.ack_error = _NOT_DELIVERED
            return
        now_ms, steady_ms = share.at.elapsed_ms(), self._led.steady_ms()
        dispatch = share.at.dispatch
        for offset, kind in sorted(kinds.items()):
            deliveries = share.deliveries(offset) or 1
            del share.locks[offset]
            share.unsent.discard(offset)
            if kind == RENEW:
                share.locks[offset] = self._host.clock.now() + settings.lock_s
                part.locked.append((offset, now_ms + int(settings.lock_s * 1000), deliveries))
            elif kind == ACCEPT:
                part.accepted.append(offset)
            elif kind == REJECT or deliveries >= settings.attempts:
                part.dead.setdefault(REJECTED if kind == REJECT else RELEASED_TOO_OFTEN, []).append(offset)
            else:
                pause_ms = int(settings.pause_s * 1000)
                part.released.append((offset, now_ms + pause_ms if pause_ms else 0, deliveries))
                dispatch.failed(offset, steady_ms + pause_ms)
        dispatch.withheld.settling.update(part.accepted)
        dispatch.done(part.accepted)
        dispatch.advance(steady_ms)  # messages released without a pause are available at once

    def resume(self, session: ShareSession) -> int:
        """Take and read messages for the session's waiting fetch. Return the number of bytes read."""
        exchange = session.fetching
        if exchange is None or exchange.pending:
            return 0
        if exchange.client.closed:
            session.fetching = None
            self._abandon(exchange)
            return 0
        settings = self.settings(session.group)
        if not any(part.taken or part.acquired for part in exchange.parts.values()):
            self._acquisition.take(exchange, settings)
        before = exchange.size
        if not self._acquisition.read(exchange, settings):
            return exchange.size - before  # resumed when the disk has answered
        if _has_results(exchange) or self._host.clock.now() >= exchange.deadline:
            session.fetching = None
            session.empty = 0 if exchange.size else min(session.empty + 1, BACKOFF_STEPS)
            self._write(exchange)
        elif not exchange.ended and not exchange.timed:
            exchange.timed = True
            self._sequence += 1
            heappush(self._deadlines, (exchange.deadline, self._sequence, exchange))
        return exchange.size - before

    def _write(self, exchange: Exchange) -> None:
        """Log the acknowledgements and the new locks, then respond."""
        exchange.pending = 1
        for part in exchange.parts.values():
            share = part.share
            if share is None:
                continue
            if share.ended:  # after the acknowledgements were checked; none of them is logged
                part.error = part.error or NOT_LEADER
                part.ack_error = part.ack_error or (NOT_LEADER if part.acknowledgements else OK)
                part.acquired.clear()
                part.buffers.clear()
                continue
            if part.dead:
                exchange.pending += 1
                self._dead_letters.bury(share.at, part.dead, partial(self._buried, exchange, part))
            if part.accepted or part.released or part.locked:
                exchange.pending += 1
                holder = holder_of(self._host, share.at.part.group, share.session)
                released, locked = tuple(sorted(part.released)), tuple(sorted(part.locked))
                settlement = Settlement(
                    ranges_of(part.accepted), released, given=locked, by=share.session.by, holder=holder
                )
                written = partial(self._written, exchange, part, share)
                self._led.write_settlement(share.at.part, share.at.name, settlement, written)
        self._write_finished(exchange)

    def _written(self, exchange: Exchange, part: SharePart, share: Share, error: int, text: str) -> None:
        replica = self._host.groups[share.at.part.group].replica
        share.at.dispatch.withheld.settling.difference_update(part.accepted)
        if error:
            part.ack_error = error if part.acknowledgements else OK
            part.error, part.text = error, text
            self._roll_back(part, share)
        elif not replica.leading or replica.ballot != share.at.part.ballot:
            part.error = NOT_LEADER  # the new leader may have delivered the messages before this was logged
            self._roll_back(part, share)
        elif any(map(share.at.dispatch.settled.has, _acquired_offsets(part))):  # such as through the previous leader
            self._withdraw(part, share, _acquired_offsets(part))
        share.at.wake_consumers()
        self._write_finished(exchange)

    def _buried(self, exchange: Exchange, part: SharePart, error: int) -> None:
        part.ack_error = part.ack_error or error
        self._write_finished(exchange)

    def _roll_back(self, part: SharePart, share: Share) -> None:
        """The write may or may not be in the log: the member gets nothing, and the dispatcher checks them again."""
        offsets = [*part.accepted, *part.taken, *[Offset(offset) for offset, _, _ in (*part.released, *part.locked)]]
        self._withdraw(part, share, offsets)
        if not share.ended:
            share.at.dispatch.reopen(offsets)

    @staticmethod
    def _withdraw(part: SharePart, share: Share, offsets: list[Offset]) -> None:
        """Remove all messages from the response, and take back these. The member keeps what it held before."""
        share.unsent.update(filter(share.out.__contains__, part.resent))
        if not share.ended:
            share.give_back(offsets)
        for offset in set(offsets) - share.unsent:
            share.locks.pop(offset, None)
        part.acquired.clear()
        part.buffers.clear()

    def _abandon(self, exchange: Exchange) -> None:
        """The client disconnected before anything was logged: undo the whole request."""
        exchange.ended = True
        for part in exchange.parts.values():
            part.taken += [offset for offsets in part.dead.values() for offset in offsets]
            if part.share is not None and (part.accepted or part.released or part.locked or part.taken):
                part.share.at.dispatch.withheld.settling.difference_update(part.accepted)
                self._roll_back(part, part.share)

    def _write_finished(self, exchange: Exchange) -> None:
        exchange.pending -= 1
        if exchange.pending:
            return
        stranded = [part for part in exchange.parts.values() if part.ack_error == NOT_LEADER and not part.forwarded]
        if not stranded:
            self._respond(exchange)
            return
        exchange.pending = len(stranded)
        for part in stranded:
            part.forwarded = True
        for part in stranded:
            kinds, then = _kinds_by_offset(part), partial(self._forwarded, exchange, part)
            if kinds and set(kinds.values()) == {ACCEPT}:
                forward_acceptance(self._host, exchange.session, (part.topic, part.partition), kinds, then)
            else:
                then(False)

    def _forwarded(self, exchange: Exchange, part: SharePart, accepted: bool) -> None:
        if accepted:
            self._host.count("share_acceptances_forwarded")
            part.ack_error = OK
        self._write_finished(exchange)

    def _respond(self, exchange: Exchange) -> None:
        if exchange.ended:
            return
        exchange.ended = True
        session = exchange.session
        if session.fetching is exchange:
            session.fetching = None
        if exchange.request.epoch < 0:
            self._close(session)
        if not exchange.client.closed:
            exchange.done([part for part in exchange.parts.values() if part.requested or part.acquired or part.error])

    # -- events and timers --------------------------------------------------------------------------------------------

    def _leadership_lost(self, part: Partition, _error: int, _text: str) -> None:
        for work in part.works.values():
            for share in work.shares.values():
                share.ended = True
                if share.session.fetching is not None:
                    self._led.schedule.wake(share)

    def client_closed(self, client: ClientSession) -> None:
        for session in self._sessions.values():
            if session.client is client:
                session.lost_at = self._host.clock.now()

    def advance(self, now: float) -> None:
        """Answer fetches whose wait is over, expire locks, and close the sessions of disconnected members."""
        while self._deadlines and self._deadlines[0][0] <= now:
            exchange = heappop(self._deadlines)[2]
            if exchange.session.fetching is exchange:
                self.resume(exchange.session)
        if now < self._check_at or not (self._sessions or self._dead_letters.retrying):
            return
        self._check_at = now + CHECK_S
        self._dead_letters.retry()
        for session in list(self._sessions.values()):
            if session.lost_at is not None and now >= session.lost_at + CLOSED_GRACE_S:
                self._host.count("share_members_lost")
                self._close(session)
                continue
            for share in [share for share in session.shares.values() if not share.ended]:
                self._expire_locks(share, now)

    def _expire_locks(self, share: Share, now: float) -> None:
        if share.unsent and (deleted := share.at.dispatch.handover.unnamed(share)):  # a member cannot name their queues
            share.at.dispatch.named(share, dict.fromkeys(deleted))
            share.at.wake_consumers()
        expired = []
        for offset, until in share.locks.items():
            if until > now:
                break
            expired.append(offset)
        if not expired:
            return
        held = [offset for offset in expired if offset in share.out or offset in share.unsent]
        share.unsent.difference_update(expired)
        for offset in expired:
            del share.locks[offset]
        for offset in held:
            share.at.dispatch.failed(offset, 0)
        self._host.count("share_locks_over", len(held))
        self._bury_exhausted(share, held)
        share.at.wake_consumers()

    def next_deadline(self) -> float | None:
        if not (self._sessions or self._dead_letters.retrying):
            return None
        return min(self._check_at, self._deadlines[0][0]) if self._deadlines else self._check_at

    def gauges(self) -> dict[str, float]:
        return {"share_members": float(len(self._sessions))}


def _kinds_by_offset(part: SharePart) -> dict[Offset, int] | None:
    """Expand the acknowledged ranges. Return None if they are malformed, overlap, or are too many."""
    kinds: dict[Offset, int] = {}
    for one in part.acknowledgements:
        count = one.last - one.first + 1
        expected = len(kinds) + count
        if count < 1 or expected > ACKNOWLEDGEMENTS_MAX or len(one.kinds) not in (1, count):
            return None
        for i in range(count):
            kinds[Offset(one.first + i)] = one.kinds[i if len(one.kinds) > 1 else 0]
        if len(kinds) != expected:
            return None
    return kinds


def _acquired_offsets(part: SharePart) -> list[Offset]:
    return [Offset(offset) for one in part.acquired for offset in range(one.first, one.last + 1)]


def _has_results(exchange: Exchange) -> bool:
    return any(part.acknowledgements or part.acquired or part.error for part in exchange.parts.values())
