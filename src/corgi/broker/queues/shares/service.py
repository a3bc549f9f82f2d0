"""Share sessions (KIP-932) on the partitions that this node leads: members fetch messages and acknowledge each one.

A member gets one message of a queue at a time, and the next one after acknowledging it. In a topic without queues,
messages have no order. Kafka's lock on a message is a timed lease, which is written to the log before the
response is sent. So a new leader respects the lock, and the deliveries to a member that dies still count.

    request ─▶ apply acknowledgements, take messages ─▶ read them ─▶ write to the log ─▶ response

``locks`` describes how a member settles its messages after a change of leader.

Invariant: while a lock lasts, only one member holds its message, even if the leader changes. The exception is a retry
table with twice its usual capacity, which omits new locks: a new leader does not know those.
"""

from collections.abc import Callable, Coroutine
from functools import partial
from heapq import heappop, heappush
from itertools import groupby
from operator import itemgetter
from typing import cast, override

from corgi.base.errors import BY_NUMBER, INVALID_ARGUMENT, NOT_LEADER, OK, CorgiError
from corgi.base.ids import GroupId, Offset
from corgi.base.jobs.settlements import Verdict
from corgi.base.ports import ClientSession
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.settlement.leasing import Ending, Grant, Leasing
from corgi.broker.queues.shares.acquisition import Acquisition
from corgi.broker.queues.shares.locks import forward_acceptance, take_over_locks
from corgi.broker.queues.shares.prefetch import Prefetcher
from corgi.broker.queues.shares.sessions import (
    ACCEPT,
    GAP,
    REJECT,
    REJECTED,
    RELEASE,
    RELEASED_TOO_OFTEN,
    RENEW,
    Acquired,
    Exchange,
    OnShared,
    Share,
    SharePart,
    ShareRequest,
    ShareSession,
)
from corgi.broker.queues.transitions import Fate, State, Transition, transition
from corgi.broker.service.group_settings import LOCKS_MAX, SETTINGS, ShareSettings
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import ranges_of
from corgi.core.state.queues.settled_sets import sets_max
from corgi.core.state.queues.settlement_records import NO_WAIT, SettledKey, Settlement

SESSIONS_MAX = 2_000
ACKNOWLEDGEMENTS_MAX = SETTINGS[LOCKS_MAX].maximum  # per partition and request: no member holds more messages
CLOSED_GRACE_S = 3.0  # a member whose connection closes may reconnect within this time
BACKOFF_STEPS = 10  # see _fetch
CHECK_S = 0.1
SESSION_ENDED = "its consumer closed or disconnected"  # the reason for a failed delivery, in traces

VERDICTS = {
    ACCEPT: Verdict.ACKNOWLEDGE,
    RELEASE: Verdict.FAIL,  # as in Kafka, a released delivery counts
    GAP: Verdict.FAIL,
    REJECT: Verdict.REJECT,
    RENEW: Verdict.EXTEND,
}

_UNKNOWN_MEMBER = CorgiError("unknown-member").kind.number
_TOO_MANY_GROUPS = CorgiError("too-many-groups").kind.number
_NOT_DELIVERED = CorgiError("not-delivered").kind.number

LOOKUP_S = 5.0  # for finding the start of a new group by time

TimeFound = tuple[int, Offset, int]  # an error number, the offset, and its timestamp
OnFound = Callable[[TimeFound], None]
FindTime = Callable[[ClientSession, GroupId, PartitionLog, int, float, OnFound], None]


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
        leasing: Leasing,
        find_time: FindTime,
        latest_start: Callable[[SettledKey, Offset], Coroutine[object, None, Offset]],
    ) -> None:
        self._latest_start = latest_start
        self._find_time = find_time
        self.settings = settings
        self._load_settings = load_settings
        self._host = host
        self._led = led
        self._leasing = leasing
        self._acquisition = Acquisition(leasing)
        self._sessions: dict[tuple[str, str], ShareSession] = {}
        self._prefetchers: dict[ShareSession, Prefetcher] = {}
        self._deadlines: list[tuple[float, int, Exchange]] = []  # a heap of fetches that wait for messages
        self._sequence = 0
        self._check_at = 0.0
        led.when_ended.append(self._leadership_lost)

    # -- sessions -----------------------------------------------------------------------------------------------------

    def exchange(self, client: ClientSession, request: ShareRequest, done: OnShared) -> None:
        """Apply a request's acknowledgements and fetch for it. Raises CorgiError if the session cannot continue."""
        session = self._session(client, request)
        exchange = Exchange(client, session, request, done)
        if not self._prefetchers[session].requested(request, self._host.clock.now()):
            self._end_prefetch(session)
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
            self._end_prefetch(session)
            self._end_fetch(session)
            session.partitions.clear()
            for share in session.shares.values():
                share.restart()
        elif request.epoch == 0:
            if len(self._sessions) >= SESSIONS_MAX:
                raise CorgiError("too-many-subscriptions", f"a node serves at most {SESSIONS_MAX} share sessions")
            session = self._sessions[name] = ShareSession(request, client)
            self._prefetchers[session] = Prefetcher(session, self._leasing)
            self.wake()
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
            self._led.check_own_group(partition, session.group)
            key = SettledKey(session.group, part.topic, part.partition)
            group = self._host.groups[partition.group]
            settled = group.machine.settled.find(key)
            if settled is None and group.machine.settled.is_full(key, group.level):
                text = f"a partition can have at most {sets_max(group.level)} consumer groups; delete unused ones"
                refused(_TOO_MANY_GROUPS, text)  # the write would fail as "overloaded", which clients retry silently
            elif settled is not None and not settled.unstarted:
                joined(OK, "")
            else:
                self._find_start(exchange.client, partition, key, partial(begin, partition))

        def begin(partition: Partition, found: TimeFound) -> None:
            if found[0] or self._led.partitions.get((part.topic, part.partition)) is not partition:
                refused(found[0] or NOT_LEADER, "the start of the share group could not be looked up")
            else:
                topic = self._host.meta.topics.by_id.get(part.topic)
                start = Settlement(start=found[1], partitions=topic.partitions if topic else 0)
                self._led.write_settlement(partition, session.group, start, joined)

        def joined(error: int, text: str) -> None:
            partition = self._led.partitions.get((part.topic, part.partition))
            if self._sessions.get((session.group, session.member)) is not session:
                refused(_UNKNOWN_MEMBER, "the share session has been closed")
            elif error or partition is None or self._led.is_primary_group(partition, session.group):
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

    def _find_start(self, client: ClientSession, partition: Partition, key: SettledKey, found: OnFound) -> None:
        start = self.settings(key.group).start
        if isinstance(start, int):  # a duration
            since_ms, deadline = max(self._host.wall_ms() - start, 0), self._host.clock.now() + LOOKUP_S
            self._find_time(client, partition.group, partition.log, since_ms, deadline, found)
        elif start == "earliest" or (partition.queues and not start):
            found((OK, Offset(-1), -1))  # the start of the log
        else:
            end = partition.log.end
            latest = self._host.driver.start(self._latest_start(key, end))
            latest.when_done(lambda _: found((NOT_LEADER, end, -1) if latest.error else (OK, latest.result(), -1)))

    def _attach(self, session: ShareSession, partition: Partition) -> Share:
        work = self._led.consumers_of(partition, session.group)
        settings = self.settings(session.group)
        work.dispatch.scanner.read_committed = settings.read_committed
        share: Share | None = work.shares.get(session.member)
        if share is not None and share.session is session and not share.ended:
            return share  # an earlier request has attached it in the meantime
        if share is not None:
            self._detach(share)
        work.resume_scan()
        share = work.shares[session.member] = Share(self.resume, work, session)
        take_over_locks(self._host, share, share.terms(settings))
        return share

    def _detach(self, share: Share) -> None:
        """Release the member's messages in one partition. Their deliveries count, as in Kafka.

        Otherwise a message that makes its consumer close would be redelivered forever.
        """
        if share.ended:
            return
        share.ended = True
        work = share.at
        work.dispatch.returns.give_back(share)
        work.dispatch.delivery.leave(share)
        work.idle.pop(share, None)
        if work.shares.get(share.name) is share:
            del work.shares[share.name]
        self._leasing.lapse(work, work.timed.of_holder(share.holder), SESSION_ENDED, share.session.by)
        work.wake_consumers()

    def _close(self, session: ShareSession) -> None:
        self._end_prefetch(session)
        self._prefetchers.pop(session, None)
        for share in session.shares.values():
            self._detach(share)
        session.shares.clear()
        if self._sessions.get((session.group, session.member)) is session:
            del self._sessions[session.group, session.member]
        self._end_fetch(session)

    def _end_prefetch(self, session: ShareSession) -> None:
        prefetcher = self._prefetchers.get(session)
        if prefetcher is not None and prefetcher.pending is not None:
            if session.fetching is prefetcher.pending:
                self._end_fetch(session)
            prefetcher.give_back()

    def _end_fetch(self, session: ShareSession) -> None:
        """Answer the waiting fetch with what it has. If it waits for the disk, it has acknowledgements left to log."""
        exchange, session.fetching = session.fetching, None
        if exchange is None:
            return
        for part in exchange.parts.values():
            if part.share is not None and not part.share.ended:
                unsent = part.taken + part.read if exchange.client.closed else part.taken
                part.share.at.dispatch.returns.put_back(part.share, unsent)
            part.taken = []
            if exchange.client.closed:
                part.read = []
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
        prefetcher = self._prefetchers.get(exchange.session)  # None once the session is closed
        if not exchange.request.fetch or exchange.request.epoch < 0:
            self._write(exchange)
            if prefetcher and exchange.request.epoch > 0 and (ahead := prefetcher.begin(self._host.clock.now())):
                ahead.pending = 0
                self._fetch(ahead)
        elif prefetcher and prefetcher.collect(exchange):
            self._respond(exchange)
        else:
            self._end_prefetch(exchange.session)
            self._fetch(exchange)

    def _fetch(self, exchange: Exchange) -> None:
        session = exchange.session
        self._end_fetch(session)
        # Some clients send acknowledgements only after their pending fetch returns. So a member that holds messages
        # waits only 0, 1, 3, 7 ... ms for more.
        holds = any(share.leases for share in session.shares.values())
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
        by_kind = _offsets_by_kind(part)
        if by_kind is None:
            part.ack_error = INVALID_ARGUMENT
            return
        work, allowed = share.at, VERDICTS.keys() - (set() if settings.renew_enabled else {RENEW})
        if not (by_kind.keys() <= allowed and all(work.timed.holds_all(share.holder, one) for one in by_kind.values())):
            part.ack_error = _NOT_DELIVERED
            return
        for kind, offsets in by_kind.items():
            share.unsent.difference_update(offsets)
            for lease, some in work.timed.grouped(offsets):
                result = transition(State.TIMED, VERDICTS[kind], lease.attempt, settings.attempts)
                if result.fate is Fate.SETTLED:
                    part.accepted += some
                elif result.fate is Fate.LEASED:
                    part.renewed += some
                elif result.fate is Fate.DEAD:
                    part.dead |= dict.fromkeys(some, REJECTED if kind == REJECT else RELEASED_TOO_OFTEN)
                else:
                    _release(work, part, some, result, int(settings.pause_s * 1000))
        # Their successors may join the response, because their leases are written in the same command.
        work.dispatch.withheld.begin_settling(part.accepted)
        self._leasing.drop(work, part.accepted)
        work.dispatch.advance(work.steady_ms())  # messages released without a pause are available at once

    def resume(self, session: ShareSession) -> int:
        """Take and read messages for the session's waiting fetch. Return the number of bytes read."""
        exchange = session.fetching
        if exchange is None or exchange.pending:
            return 0
        if exchange.client.closed:
            self._end_fetch(session)
            return 0
        settings = self.settings(session.group)
        if not any(part.taken or part.read for part in exchange.parts.values()):
            self._acquisition.take(exchange, settings)
        before = exchange.size
        if not self._acquisition.read(exchange):
            return exchange.size - before  # resumed when the disk has answered
        if _has_results(exchange) or self._host.clock.now() >= exchange.deadline:
            session.fetching = None
            session.empty = 0 if exchange.size else min(session.empty + 1, BACKOFF_STEPS)
            self._write(exchange)
        elif not exchange.ended and not exchange.timed:
            exchange.timed = True
            self._sequence += 1
            heappush(self._deadlines, (exchange.deadline, self._sequence, exchange))
            self.wake()
        return exchange.size - before

    def _write(self, exchange: Exchange) -> None:
        """Log the acknowledgements and the new leases, then respond."""
        exchange.pending = 1
        for part in exchange.parts.values():
            share = part.share
            if share is None:
                continue
            if share.ended:
                part.error = part.error or NOT_LEADER
                part.read, part.buffers = [], []
            if share.at.part.ended:  # after the acknowledgements were checked; none of them is logged
                part.ack_error = part.ack_error or (NOT_LEADER if part.acknowledgements else OK)
            else:
                self._write_part(exchange, part, share)
        self._write_finished(exchange)

    def _write_part(self, exchange: Exchange, part: SharePart, share: Share) -> None:
        work, terms = share.at, share.terms(self.settings(share.session.group), exchange.extra_lock_s)
        if dead := share.leased_among(part.dead):
            exchange.pending += 1
            reasons = {offset: part.dead[offset] for offset in dead}
            self._leasing.bury_leased(work, reasons, partial(self._buried, exchange, part, share))
        read, renewed = share.deliverable(part.read), share.leased_among(sorted(part.renewed))
        if len(dead) + len(renewed) < len(part.dead) + len(part.renewed):  # their leases expired during a read
            part.ack_error = _NOT_DELIVERED
        delivery = self._leasing.grant(work, read, terms, share) if read else Grant()
        renewal = self._leasing.grant(work, renewed, terms) if renewed else Grant()
        share.unsent -= delivery.renewed
        part.resent = bool(delivery.renewed)
        part.acquired = [Acquired(Offset(first), Offset(end - 1), count) for first, end, _, count in delivery.runs]
        if part.accepted or part.released or read or renewed:
            exchange.pending += 1
            settlement = Settlement(
                ranges_of(part.accepted),
                tuple(sorted(part.released)),
                leased=tuple(sorted(delivery.runs + renewal.runs)),
                lease_flags=delivery.flags + renewal.flags,
                by=share.session.by,
                holder=share.holder,
            )
            written = partial(self._written, exchange, part, share, delivery)
            self._led.write_settlement(work.part, work.name, settlement, written)

    def _written(
        self, exchange: Exchange, part: SharePart, share: Share, delivery: Grant, error: int, text: str
    ) -> None:
        work, dispatch = share.at, share.at.dispatch
        replica = self._host.groups[work.part.group].replica
        dispatch.withheld.end_settling(part.accepted)
        if error:  # the write may or may not be in the log, so the dispatcher checks the messages again
            part.ack_error = error if part.acknowledgements else OK
            part.error, part.text = error, text
            self._withdraw(part, share, delivery)
            if not work.part.ended:
                dispatch.rechecks.reopen([*part.accepted, *[offset for offset, _, _ in part.released]])
        elif not replica.leading or replica.ballot != work.part.ballot:
            part.error = NOT_LEADER  # the new leader may have delivered the messages before this was logged
            self._withdraw(part, share, delivery)
        elif any(dispatch.settled.count_open(first, end) < end - first for first, end, _, _ in delivery.runs):
            self._withdraw(part, share, delivery)  # one was settled, such as through the previous leader
        work.wake_consumers()
        self._write_finished(exchange)

    def _buried(self, exchange: Exchange, part: SharePart, share: Share, error: int, _text: str) -> None:
        part.ack_error = part.ack_error or error
        work = share.at
        if error and not work.part.ended and (offsets := share.leased_among(part.dead)):
            self._host.count("share_messages_not_buried", len(offsets))
            self._host.note("dead-letters-failed", work.part.group, BY_NUMBER[error].meaning)
            self._leasing.end(work, {offset: Ending(Verdict.FAIL, part.dead[offset]) for offset in offsets})
        self._write_finished(exchange)

    def _withdraw(self, part: SharePart, share: Share, delivery: Grant) -> None:
        """Remove all messages from the response. The member keeps what it held before."""
        self._leasing.cancel(share.at, delivery, locked=True)
        share.unsent |= delivery.renewed
        part.acquired.clear()
        part.buffers.clear()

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
            by_kind, then = _offsets_by_kind(part), partial(self._forwarded, exchange, part)
            if by_kind and by_kind.keys() == {ACCEPT}:
                forward_acceptance(self._host, exchange.session, (part.topic, part.partition), by_kind[ACCEPT], then)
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
        elif exchange.request.fetch and not exchange.extra_lock_s and session in self._prefetchers:
            self._prefetchers[session].fetched(exchange)
        if not exchange.client.closed:
            exchange.done([part for part in exchange.parts.values() if part.requested or part.acquired or part.error])

    # -- events and timers --------------------------------------------------------------------------------------------

    def _leadership_lost(self, part: Partition, _error: int, _text: str) -> None:
        for work in part.works.values():
            for share in work.shares.values():
                share.ended = True
                if share.session.fetching is not None:
                    self._led.schedule.wake(share)

    @override
    def client_closed(self, client: ClientSession) -> None:
        for session in self._sessions.values():
            if session.client is client:
                session.lost_at = self._host.clock.now()

    @property
    def session_count(self) -> int:
        return len(self._sessions)

    @override
    def advance(self, now: float) -> None:
        """Answer fetches whose wait is over, and close the sessions of disconnected members."""
        while self._deadlines and self._deadlines[0][0] <= now:
            exchange = heappop(self._deadlines)[2]
            if exchange.session.fetching is exchange:
                self.resume(exchange.session)
        if now < self._check_at or not self._sessions:
            return
        self._check_at = now + CHECK_S
        for session in list(self._sessions.values()):
            if session.lost_at is not None and now >= session.lost_at + CLOSED_GRACE_S:
                self._host.count("share_members_lost")
                self._close(session)
            elif self._prefetchers[session].is_overdue(now):
                self._end_prefetch(session)

    @override
    def next_deadline(self) -> float | None:
        if not self._sessions:
            return None
        return min(self._check_at, self._deadlines[0][0]) if self._deadlines else self._check_at

    @override
    def gauges(self) -> dict[str, float]:
        return {"share_members": float(len(self._sessions))}


def _offsets_by_kind(part: SharePart) -> dict[int, list[Offset]] | None:
    """Expand the acknowledged ranges. Return None if they are malformed, overlap, or are too many."""
    by_kind: dict[int, list[int]] = {}
    end, total = None, 0
    for first, last, kinds in sorted(part.acknowledgements, key=itemgetter(0)):
        count = last - first + 1
        total += count
        overlaps = end is not None and first < end
        if count < 1 or overlaps or total > ACKNOWLEDGEMENTS_MAX or len(kinds) not in (1, count):
            return None
        end = first
        for kind, same in groupby(kinds):
            start, end = end, end + (len(list(same)) if len(kinds) > 1 else count)
            by_kind.setdefault(kind, []).extend(range(start, end))
    return cast("dict[int, list[Offset]]", by_kind)


def _release(work: GroupConsumers, part: SharePart, offsets: list[Offset], result: Transition, pause_ms: int) -> None:
    """Return messages to their queues now, and add their entries to the request's write."""
    work.timed.end(offsets)
    retry_at_ms = work.elapsed_ms() + pause_ms if pause_ms else NO_WAIT
    for offset in offsets:
        part.released.append(result.entry(offset, retry_at_ms))
        work.dispatch.returns.failed(offset, work.steady_ms() + pause_ms)


def _has_results(exchange: Exchange) -> bool:
    return any(part.acknowledgements or part.read or part.error for part in exchange.parts.values())
