"""Share groups of Kafka's protocol (KIP-932): members fetch messages, and answer for each of them.

A member gets one message of a queue at a time, and the next one when it has answered; where a topic has no queues each
message is one. It holds a message for the time of its lock. Before it gets one the log tells of the try, and that no
other may begin while the lock lasts: so a new leader gives it to nobody before, and who dies leaves his tries counted.

    asked ─▶ answers are judged, and the next messages taken ─▶ read ─▶ written down ─▶ answered

Invariant: a message is in the hands of one member while its lock lasts, whoever leads.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from heapq import heappop, heappush

from corgi.base.errors import BY_NUMBER, NOT_LEADER, OK, CorgiError
from corgi.base.ids import Offset
from corgi.base.ports import ClientSession
from corgi.broker.queues.dead_letters import DeadLetters
from corgi.broker.queues.leading import LOOK_S, Leading
from corgi.broker.queues.partition import GroupWork, Partition
from corgi.broker.queues.share_sessions import (
    ACCEPT,
    GAP,
    REJECT,
    RENEW,
    Acquired,
    Exchange,
    OnShared,
    Share,
    SharePart,
    ShareRequest,
    ShareSession,
)
from corgi.broker.queues.workers import pick
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.share_settings import ShareSettings
from corgi.state.settled import SettledKey, Settlement, ranges_of

SESSIONS_MAX = 2_000
IN_HAND_MAX = 2_000  # messages of one partition that a member has
CLOSED_GRACE_S = 3.0  # a member whose connection broke may come back on another within this time
PATIENCE_STEPS = 10  # who holds messages waits 0, 1, 3, 7 … ms for others, as some clients answer only then
BURY_S = 10.0  # for which it is tried to store dead letters


class Shares(Service):
    """Members of share groups at the partitions that this node leads."""

    def __init__(
        self,
        host: ServiceHost,
        leading: Leading,
        settings: Callable[[str], ShareSettings],
        learn: Callable[[str, Callable[[int], None]], None],
        letters: DeadLetters,
    ) -> None:
        """``learn`` calls back, with an error number or 0, when the ``settings`` of a group are known."""
        self._learn = learn
        self._letters = letters
        self._later: list[tuple[float, Callable[[], None]]] = []  # what is tried again, and when
        self._host = host
        self._leading = leading
        self.settings = settings
        self._sessions: dict[tuple[str, str], ShareSession] = {}
        self._waiting: list[tuple[float, int, Exchange]] = []
        self._number = 0
        self._look_at = 0.0
        leading.when_ended.append(self._led_elsewhere)

    # -- sessions -----------------------------------------------------------------------------------------------------

    def exchange(self, client: ClientSession, request: ShareRequest, done: OnShared) -> None:
        """Take answers, and perhaps give messages. Raises CorgiError when the session cannot go on."""
        session = self._session(client, request)
        exchange = Exchange(client, session, request, done)
        for place in request.forgotten:
            if (share := session.shares.get(place)) is not None:
                share.wanted = False
        for asked in request.parts:
            place = asked.topic, asked.partition
            part = exchange.parts[place] = SharePart(*asked, asked=True)
            share = session.shares.get(place)
            if share is not None and not share.ended:
                part.share = share
                share.wanted = True
            else:
                exchange.waits += 1
                self._join(exchange, part)
        self._resolved(exchange)

    def _session(self, client: ClientSession, request: ShareRequest) -> ShareSession:
        name = request.group, request.member
        session = self._sessions.get(name)
        if request.epoch == 0 and session is not None:  # what it has it keeps, and may answer for
            if session.fetching is not None:
                self._answer(session.fetching)
            for share in session.shares.values():
                share.wanted = False
        elif request.epoch == 0:
            if len(self._sessions) >= SESSIONS_MAX:
                raise CorgiError("too-many-subscriptions", f"a node has at most {SESSIONS_MAX} members of share groups")
            session = self._sessions[name] = ShareSession(request, client)
        elif session is None:
            raise CorgiError("unknown-member", f"{request.member!r} has no session here")
        elif 0 < request.epoch != session.epoch + 1:
            raise CorgiError("generation-over", f"the session is at {session.epoch + 1}, not {request.epoch}")
        session.epoch = request.epoch if request.epoch < 2**31 - 1 else 0
        session.client = client
        session.lost_at = None
        return session

    def _join(self, exchange: Exchange, part: SharePart) -> None:
        session = exchange.session

        def refused(error: int, text: str) -> None:
            part.error, part.text = error, text
            self._resolved(exchange)

        def go(partition: Partition) -> None:
            if self._host.groups[partition.group].machine.settled.find(
                SettledKey(session.group, part.topic, part.partition)
            ):
                joined(OK, "")
                return
            latest = self.settings(session.group).latest
            start = partition.log.end if latest or (latest is None and not partition.queues) else Offset(-1)
            self._leading.note(partition, session.group, Settlement(start=start), joined)

        def joined(error: int, text: str) -> None:
            if self._sessions.get((session.group, session.member)) is not session:
                refused(CorgiError("unknown-member").kind.number, "the session has ended")
                return
            partition = self._leading.partitions.get((part.topic, part.partition))
            if error or partition is None:
                refused(error or NOT_LEADER, text)
                return
            work = self._leading.group_work(partition, session.group)
            share = work.shares.get(session.member)
            if (
                share is None or share.session is not session or share.ended
            ):  # else an earlier request has joined by now
                if share is not None:
                    self._leave(share)
                share = work.shares[session.member] = Share(self.go_on, work, session)
            part.share = session.shares[part.topic, part.partition] = share
            self._resolved(exchange)

        def learned(error: int) -> None:
            if error:
                refused(error, "what is set for the share group is not known")
            else:
                self._leading.at(part.topic, part.partition, go, refused)

        self._learn(session.group, learned)

    def _leave(self, share: Share) -> None:
        """It wants nothing more of this partition, and others get what it has not answered for: that was no try."""
        if share.ended:
            return
        share.ended = True
        work = share.at
        tries = work.dispatch.settled.tries
        mine = [offset for offset in share.out if offset not in work.dispatch.settling]
        back = [(offset, 0, tries[offset].attempts - 1) for offset in mine if offset in tries]
        work.dispatch.give_back(share)
        work.dispatch.leave(share)
        work.idle.pop(share, None)
        if work.shares.get(share.name) is share:
            del work.shares[share.name]
        if back:
            self._leading.note(work.part, work.name, Settlement(tries=tuple(sorted(back))))
        work.stir()

    def _close(self, session: ShareSession) -> None:
        for share in session.shares.values():
            self._leave(share)
        session.shares.clear()
        if self._sessions.get((session.group, session.member)) is session:
            del self._sessions[session.group, session.member]
        if session.fetching is not None:
            self._answer(session.fetching)

    # -- one request --------------------------------------------------------------------------------------------------

    def _resolved(self, exchange: Exchange) -> None:
        """One of the things that it waits for is there."""
        exchange.waits -= 1
        if exchange.waits or exchange.ended:
            return
        for part in exchange.parts.values():
            if part.answers:
                self._judge(exchange.session, part)
        session = exchange.session
        if not exchange.request.fetch or exchange.request.epoch < 0:
            self._write(exchange)
            return
        if session.fetching is not None:
            self._answer(session.fetching)
        holds = any(share.out for share in session.shares.values())
        patience_s = (2**session.empty - 1) / 1000 if holds else exchange.request.wait_s
        exchange.until = self._host.clock.now() + min(exchange.request.wait_s, patience_s)
        session.fetching = exchange
        self.go_on(session)

    def _judge(self, session: ShareSession, part: SharePart) -> None:
        """Take the answers of a partition, all of them or none."""
        share = part.share
        if share is None:
            part.judged = part.error or NOT_LEADER
            return
        kinds: dict[Offset, int] = {}
        for one in part.answers:
            if one.last - one.first >= IN_HAND_MAX or len(one.kinds) not in (1, one.last - one.first + 1):
                part.judged = CorgiError("invalid-argument").kind.number
                return
            for offset in range(one.first, one.last + 1):
                kinds[Offset(offset)] = one.kinds[offset - one.first if len(one.kinds) > 1 else 0]
        if not all(offset in share.out and GAP <= kind <= RENEW for offset, kind in kinds.items()):
            part.judged = CorgiError("not-delivered").kind.number
            return
        settings, now_ms, steady_ms = self.settings(session.group), self._host.wall_ms(), self._leading.steady_ms()
        dispatch = share.at.dispatch
        for offset, kind in sorted(kinds.items()):
            tried = dispatch.settled.tries.get(offset)
            attempts = 1 if tried is None else tried.attempts
            share.locks.pop(offset, None)
            if kind == RENEW:
                share.locks[offset] = self._host.clock.now() + settings.lock_s
                part.given.append((offset, now_ms + int(settings.lock_s * 1000), attempts))
            elif kind == ACCEPT:
                part.done.append(offset)
            elif kind == REJECT or attempts >= settings.attempts:
                part.dead.setdefault(b"rejected" if kind == REJECT else b"released too often", []).append(offset)
            else:
                pause_ms = int(settings.pause_s * 1000)
                part.tries.append((offset, now_ms + pause_ms if pause_ms else 0, attempts))
                dispatch.failed(offset, steady_ms + pause_ms)
        dispatch.settling.update(part.done)
        dispatch.done(part.done)
        dispatch.advance(steady_ms)  # what was released without a pause comes again at once

    def go_on(self, session: ShareSession) -> int:
        """Take messages for the request that waits, and read them; how many bytes there were."""
        exchange = session.fetching
        if exchange is None or exchange.waits:
            return 0
        if exchange.client.closed:
            session.fetching = None
            self._undo(exchange)
            return 0
        if not any(part.taken or part.acquired for part in exchange.parts.values()):
            self._take(exchange)
        before = exchange.size
        if not self._read(exchange):
            return exchange.size - before  # values come from the disk
        if self._says(exchange) or self._host.clock.now() >= exchange.until:
            session.fetching = None
            session.empty = 0 if exchange.size else min(session.empty + 1, PATIENCE_STEPS)
            self._write(exchange)
        elif not exchange.ended:
            self._number += 1
            heappush(self._waiting, (exchange.until, self._number, exchange))
        return exchange.size - before

    def _take(self, exchange: Exchange) -> None:
        session = exchange.session
        settings = self.settings(session.group)
        left = exchange.request.most
        for place, share in list(session.shares.items()):
            if share.ended:
                if share.wanted:
                    part = exchange.part(share)
                    part.error = part.error or NOT_LEADER
                del session.shares[place]
                continue
            work, room = share.at, min(left, IN_HAND_MAX - len(share.out)) if share.wanted else 0
            if room <= 0:
                continue
            if not work.absent:
                if work.dispatch.lined < room and work.look():
                    work.part.wake(work.part)
                taken = self._living(share, settings, sorted(work.dispatch.take(share, room)))
                if taken:
                    exchange.part(share).taken = taken
                    left -= len(taken)
                    continue
            work.idle[share] = None
        if session.shares:  # another one is the first next time
            first = next(iter(session.shares))
            session.shares[first] = session.shares.pop(first)

    def _living(self, share: Share, settings: ShareSettings, taken: list[Offset]) -> list[Offset]:
        """Without those that have had all their tries."""
        dispatch = share.at.dispatch
        tries = dispatch.settled.tries
        if not tries:
            return taken
        dead = [offset for offset in taken if offset in tries and tries[offset].attempts >= settings.attempts]
        if dead:
            self._bury(share, {b"nobody answered for it": dead}, lambda _: None)
            return [offset for offset in taken if offset not in dead]
        return taken

    def _read(self, exchange: Exchange) -> bool:
        """Whether all that was taken is read, or does not fit and went back."""
        lock_s = self.settings(exchange.session.group).lock_s
        now, now_ms = self._host.clock.now(), self._host.wall_ms()
        for part in exchange.parts.values():
            share = part.share
            if not part.taken or share is None:
                continue
            if share.ended:
                part.taken = []
                continue
            part.taken = [offset for offset in part.taken if offset in share.out]
            tries = share.at.dispatch.settled.tries
            if exchange.size < exchange.request.bytes_max:
                picked = pick(share.at, part.taken, share, exchange.request.bytes_max - exchange.size)
                part.buffers += picked.buffers
                exchange.size += picked.size
                for offset in picked.offsets:
                    attempts = 1 + (tries[offset].attempts if offset in tries else 0)
                    share.locks[offset] = now + lock_s
                    part.given.append((offset, now_ms + int(lock_s * 1000), attempts))
                    _acquire(part.acquired, offset, attempts)
                if picked.waiting:
                    return False
                if picked.error is not None:
                    part.error, part.text = picked.error.kind.number, picked.error.message
            if part.taken:
                back = set(part.taken)
                share.at.dispatch.give_back(share, [offset for offset in share.out if offset not in back])
                part.taken = []
        return True

    @staticmethod
    def _says(exchange: Exchange) -> bool:
        return any(part.answers or part.acquired or part.error or part.done for part in exchange.parts.values())

    def _write(self, exchange: Exchange) -> None:
        """Write down what was answered and what is taken, and then answer."""
        exchange.waits = 1
        for part in exchange.parts.values():
            share = part.share
            if share is None:
                continue
            if share.ended:  # since the answers were judged: none of it is written down
                part.error = part.error or NOT_LEADER
                part.judged = part.judged or (NOT_LEADER if part.answers else OK)
                part.acquired.clear()
                part.buffers.clear()
                continue
            if part.dead:
                exchange.waits += 1
                self._bury(share, part.dead, partial(self._buried, exchange, part))
            if not (part.done or part.tries or part.given):
                continue
            exchange.waits += 1
            void, share.at.dispatch.void = share.at.dispatch.void, []
            tries, given = tuple(sorted(part.tries)), tuple(sorted(part.given))
            told = Settlement(ranges_of([*part.done, *void]), tries, given=given, by=share.session.by)
            self._leading.note(share.at.part, share.at.name, told, self._written(exchange, part, share))
        self._told(exchange)

    def _bury(self, share: Share, dead: Mapping[bytes, list[Offset]], then: Callable[[int], None]) -> None:
        """Have these settled as dead letters, by the reason for it. Until then their queues wait."""
        share.at.dispatch.settling.update(*dead.values())
        left = len(dead)

        def ended(error: int) -> None:
            nonlocal left
            left -= 1
            if not left or error:
                then(error)

        until = self._host.clock.now() + BURY_S
        for reason, offsets in dead.items():
            self._try_to_bury(share.at, reason, sorted(offsets), until, ended)

    def _try_to_bury(
        self, work: GroupWork, reason: bytes, offsets: list[Offset], until: float, then: Callable[[int], None]
    ) -> None:
        def ended(error: int) -> None:
            led = self._leading.partitions.get((work.part.log.topic, work.part.log.partition)) is work.part
            now = self._host.clock.now()
            if error and led and BY_NUMBER[error].retryable and now < until:  # the topic is being made, perhaps
                again = partial(self._try_to_bury, work, reason, offsets, until, then)
                self._later.append((now + LOOK_S, again))
                return
            work.dispatch.settling.difference_update(offsets)
            if not error:
                work.dispatch.done(offsets)
            elif led:
                self._host.count("share_messages_not_buried", len(offsets))
                self._host.note("dead-letters-failed", work.part.group, BY_NUMBER[error].meaning)
                for offset in offsets:
                    work.dispatch.failed(offset, 0)
                self._leading.open_again(work, offsets[0])
            work.stir()
            then(error)

        self._letters.bury(work.part, work.name, offsets, work.dispatch.settled.tries, ended, reason)

    def _written(self, exchange: Exchange, part: SharePart, share: Share) -> Callable[[int, str], None]:
        def written(error: int, text: str) -> None:
            dispatch, replica = share.at.dispatch, self._host.groups[share.at.part.group].replica
            dispatch.settling.difference_update(part.done)
            if error:
                part.judged = error if part.answers else OK
                part.error, part.text = error, text
                self._take_back(part, share)
            elif not replica.leading or replica.ballot != share.at.part.ballot:
                part.error = NOT_LEADER  # who leads by now may have given the messages to others before
                self._take_back(part, share)
            else:
                share.at.part.trim()
            share.at.stir()
            self._told(exchange)

        return written

    def _buried(self, exchange: Exchange, part: SharePart, error: int) -> None:
        part.judged = part.judged or error
        self._told(exchange)

    def _take_back(self, part: SharePart, share: Share) -> None:
        """Nobody knows whether it was written: the member has none of it, and all are looked at again."""
        offsets = [*part.done, *[Offset(offset) for offset, _, _ in (*part.tries, *part.given)]]
        if not share.ended:
            share.at.dispatch.give_back(share, [offset for offset in share.out if offset not in offsets])
            self._leading.open_again(share.at, min(offsets))
        for offset in offsets:
            share.locks.pop(offset, None)
        part.acquired.clear()
        part.buffers.clear()

    def _undo(self, exchange: Exchange) -> None:
        """Its client is gone: what was not told to it goes back."""
        exchange.ended = True
        for part in exchange.parts.values():
            if part.share is not None and (part.done or part.tries or part.given or part.taken):
                dispatch = part.share.at.dispatch
                dispatch.settling.difference_update(part.done)
                self._take_back(part, part.share)

    def _told(self, exchange: Exchange) -> None:
        exchange.waits -= 1
        if not exchange.waits:
            self._answer(exchange)

    def _answer(self, exchange: Exchange) -> None:
        if exchange.ended:
            return
        exchange.ended = True
        session = exchange.session
        if session.fetching is exchange:
            session.fetching = None
        if exchange.request.epoch < 0:
            self._close(session)
        told = [part for part in exchange.parts.values() if part.asked or part.acquired or part.error]
        if not exchange.client.closed:
            exchange.done(told)

    # -- facts and time -----------------------------------------------------------------------------------------------

    def _led_elsewhere(self, part: Partition, _error: int, _text: str) -> None:
        for work in part.works.values():
            for share in work.shares.values():
                share.ended = True
                if share.session.fetching is not None:
                    self._leading.schedule.wake(share)

    def client_closed(self, client: ClientSession) -> None:
        for session in self._sessions.values():
            if session.client is client:
                session.lost_at = self._host.clock.now()

    def advance(self, now: float) -> None:
        """Requests that have waited, locks that are over, and members that are gone."""
        while self._waiting and self._waiting[0][0] <= now:
            exchange = heappop(self._waiting)[2]
            if exchange.session.fetching is exchange:
                self.go_on(exchange.session)
        if now < self._look_at or not (self._sessions or self._later):
            return
        self._look_at = now + LOOK_S
        due = [again for at, again in self._later if at <= now]
        self._later = [one for one in self._later if one[0] > now]
        for again in due:
            again()
        for session in list(self._sessions.values()):
            if session.lost_at is not None and now >= session.lost_at + CLOSED_GRACE_S:
                self._host.count("share_members_lost")
                for share in session.shares.values():  # what it had in hand counts as tried
                    share.at.dispatch.give_back(share)
                self._close(session)
                continue
            for share in session.shares.values():
                self._unlock(share, now)

    def _unlock(self, share: Share, now: float) -> None:
        over = []
        for offset, until in share.locks.items():
            if until > now:
                break
            over.append(offset)
        for offset in over:
            del share.locks[offset]
            if offset in share.out:
                share.at.dispatch.failed(offset, 0)
                self._host.count("share_locks_over")
        if over:
            share.at.stir()

    def next_deadline(self) -> float | None:
        if not (self._sessions or self._later):
            return None
        return min(self._look_at, self._waiting[0][0]) if self._waiting else self._look_at

    def gauges(self) -> dict[str, float]:
        return {"share_members": float(len(self._sessions))}


def _acquire(acquired: list[Acquired], offset: Offset, deliveries: int) -> None:
    """Messages that follow each other are told together."""
    if acquired and acquired[-1].last + 1 == offset and acquired[-1].deliveries == deliveries:
        acquired[-1] = acquired[-1]._replace(last=offset)
    else:
        acquired.append(Acquired(offset, offset, deliveries))
