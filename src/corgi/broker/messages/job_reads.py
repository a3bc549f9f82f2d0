"""ReadJobState: what has changed in a Paxos group's job state since a reader's previous request (ADR 45).

A **feed** keeps the version of the state that its reader has. Each reply has a new token, and only the latest one
continues the feed. So a reader that has missed a reply, or has reached another node, is told that it has to start
again.

Invariant: a node keeps at most FEEDS_MAX feeds, and none beyond its connection.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import chain
from typing import override

from corgi.base import errors
from corgi.base.auth.access import Kind, Operation
from corgi.base.auth.directory import Owner
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, TopicId
from corgi.base.limits import KIB
from corgi.base.mirroring import job_state
from corgi.base.mirroring.job_state import Change, CopiedSchedule
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.messages import rules
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.kept_jobs import KeptJobs
from corgi.broker.service.permissions import is_restricted, permits
from corgi.broker.service.service import Service
from corgi.broker.service.steps import STEP
from corgi.broker.service.timer_messages import TimerMessages
from corgi.core.delivery.values import Values
from corgi.core.state.delays.schedules import Phase, Schedule
from corgi.core.state.mirroring.job_changes import NOTHING, JobVersion, NewTimer, capture, changes, copied_timer
from corgi.wire.job_state_messages import ReadJobState, ReadJobStateReply

FEEDS_MAX = 1_024
IDLE_S = 120.0
PAGE_BYTES = 512 * KIB
PAGE_WEIGHT = 8_192
READ_AHEAD = 64  # changes, for the messages of their timers

WhySuspended = Callable[[Owner, TopicId], str]
_Found = Change | NewTimer | Schedule | None


class _Feed:
    """``rest`` and ``ahead`` are what the current reading has yet to send."""

    def __init__(self, client: ClientSession, group: PaxosGroup, values: Values) -> None:
        self.client = client
        self.group = group
        self.version: JobVersion | None = None
        self.rest: Iterator[_Found] | None = None
        self.ahead: deque[_Found] = deque()
        self.used_at = 0.0
        self.resume: Callable[[], None] | None = None  # while a value is being read
        self.messages = TimerMessages(group, values, self)
        self.may_see = cache(partial(permits, client, "ReadJobState", Operation.DESCRIBE, Kind.GROUP))

    def value_ready(self) -> None:
        resume, self.resume = self.resume, None
        if resume is not None:
            resume()


class _Page:
    """The reply that is being assembled."""

    def __init__(self, correlation: int, request: ReadJobState, *, restarted: bool) -> None:
        self.correlation = correlation
        self.request = request
        self.restarted = restarted
        self.changes: list[Change] = []
        self.size = self.weight = 0

    def add(self, change: Change) -> None:
        self.changes.append(change)
        self.size += job_state.size(change[2])
        self.weight += job_state.weight(change[2])

    @property
    def full(self) -> bool:
        return self.size >= PAGE_BYTES or self.weight >= PAGE_WEIGHT


class JobReads(Service):
    """Serves the feeds of mirrors."""

    def __init__(
        self, host: ServiceHost, barriers: Barriers, values: Values, why_suspended: WhySuspended, kept: KeptJobs
    ) -> None:
        self._kept = kept
        self._host = host
        self._barriers = barriers
        self._values = values
        self._why_suspended = why_suspended
        self._feeds: dict[int, _Feed] = {}  # by token, least recently used first
        self._token = 0

    @override
    def client_closed(self, client: ClientSession) -> None:
        self._kept.release(client)
        if self._feeds:
            self._feeds = {token: feed for token, feed in self._feeds.items() if feed.client is not client}

    @handles(ReadJobState, permission=rules.may_read_job_state, messaging=True)
    def read(self, client: ClientSession, correlation: int, request: ReadJobState) -> None:
        """Raises CorgiError if the request is refused."""
        if request.group >= len(self._host.groups):
            raise CorgiError("invalid-argument", f"there is no Paxos group {request.group}")
        number = GroupId(request.group)
        allowed = set(request.partitions) if request.keep else set()  # the permissions were checked for these
        needed = {(topic, p): first for topic, p, first in request.keep if (topic, p) in allowed}
        self._kept.keep(client, number, needed)
        self._expire(self._host.clock.now())
        feed = self._feeds.get(request.token)
        if feed is not None and feed.client is client and feed.group is self._host.groups[number]:
            del self._feeds[request.token]
        else:
            feed = None

        def confirmed(failed: dict[GroupId, int]) -> None:
            group = self._host.groups[number]
            if failed or not group.is_serving or group.is_gated or (feed is not None and feed.group is not group):
                client.reply(correlation, ReadJobStateReply(failed.get(number, errors.NOT_LEADER)))
                return
            page = _Page(correlation, request, restarted=feed is None)
            self._host.steps.run(self._fill(feed or _Feed(client, group, self._values), page))

        begins = feed is None or feed.rest is None
        uncertain = feed is None or request.confirm or not feed.group.replica.leading
        self._barriers.confirm(
            client, (number,) if begins and uncertain else (), timeout_s(request.timeout_ms), confirmed
        )

    def _expire(self, now: float) -> None:
        while self._feeds:
            token, oldest = next(iter(self._feeds.items()))
            if len(self._feeds) < FEEDS_MAX and now < oldest.used_at + IDLE_S:
                return
            del self._feeds[token]

    def _begin(self, feed: _Feed, request: ReadJobState) -> Iterator[_Found]:
        machine = feed.group.machine
        places = dict.fromkeys([place for place in request.partitions if place in machine.partitions])
        fresh = dict.fromkeys([place for place in request.fresh if place in places])
        old, feed.version = feed.version, capture(machine, places)
        known = {} if old is None else dict.fromkeys([place for place in places if place not in fresh])
        return chain(changes(old or NOTHING, feed.version, known), changes(NOTHING, feed.version, fresh))

    def _fill(self, feed: _Feed, page: _Page) -> Iterator[None]:
        """Add changes to the page and send it. If a value must be read first, another call continues."""
        if feed.rest is None:
            feed.rest = self._begin(feed, page.request)
        while not (page.full or feed.client.closed):
            if not feed.group.is_serving:
                feed.client.reply(page.correlation, ReadJobStateReply(errors.NOT_LEADER))
                return
            if not feed.ahead:
                yield from self._take_next(feed)
                if not feed.ahead:
                    feed.rest = None
                    break
                continue
            try:
                if not self._add_next(feed, page):
                    feed.messages.read_ahead([one.id for one in feed.ahead if isinstance(one, NewTimer)])
                    feed.resume = partial(self._host.later, lambda: self._host.steps.run(self._fill(feed, page)))
                    return
            except CorgiError as error:
                feed.client.reply(page.correlation, ReadJobStateReply(error.kind.number, error.message))
                return
            if not len(feed.ahead) % (STEP // 4) and feed.ahead:
                yield
        if not feed.client.closed:
            self._send(feed, page)

    @staticmethod
    def _take_next(feed: _Feed) -> Iterator[None]:
        assert feed.rest is not None
        for found in feed.rest:
            if found is not None:
                feed.ahead.append(found)
            if not isinstance(found, NewTimer):
                yield
            if len(feed.ahead) >= READ_AHEAD:
                return

    def _add_next(self, feed: _Feed, page: _Page) -> bool:
        """Move the next change to the page. Return False if its message is being read. Raises CorgiError."""
        found = feed.ahead[0]
        if isinstance(found, Schedule):
            page.add((found.topic, found.partition, self._copied_schedule(found)))
        elif isinstance(found, NewTimer):
            id_, timer = found
            batch = feed.messages.read(id_, timer) if feed.group.machine.timers.by_id.get(id_) == timer else b""
            if batch is None:
                return False
            if isinstance(batch, CorgiError):
                if batch.code != "record-lost":  # the primary will not publish a lost message either
                    raise batch
            elif batch:
                page.add((timer.topic, timer.partition, copied_timer(id_, timer.due_ms, bytes(batch))))
        elif found is not None:
            group = job_state.group_of(found[2])
            if group is None or not is_restricted(feed.client) or feed.may_see(group):
                page.add(found)
        feed.ahead.popleft()
        return True

    def _copied_schedule(self, one: Schedule) -> CopiedSchedule:
        owner = "" if one.owner is None else one.owner.user
        subject = "" if one.owner is None else one.owner.subject
        active = one.owner is not None and not self._why_suspended(one.owner, one.topic)
        return CopiedSchedule(
            one.name, one.batch, one.cron, one.zone, one.missed, one.next_ms, one.last_ms, owner, int(active), subject,
            generation=0 if one.phase is Phase.STOPPED else one.generation, is_moving=one.phase is not Phase.ACTIVE,
            origin=one.origin,
        )  # fmt: skip

    def _send(self, feed: _Feed, page: _Page) -> None:
        """The end offsets are the latest, so they include the message of a timer that fired while it was read."""
        self._token += 1
        self._feeds[self._token], feed.used_at = feed, self._host.clock.now()
        logs = map(feed.group.machine.partitions.get, page.request.partitions)
        ends = tuple([-1 if log is None else log.end for log in logs])
        topics = feed.group.machine.topics
        version = 0 if topics is None else topics.end
        reply = ReadJobStateReply(errors.OK, "", self._token, feed.rest is not None, page.restarted, ends, version)
        feed.client.reply(page.correlation, reply, [job_state.encode(page.changes)])
