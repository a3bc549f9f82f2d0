"""What the console knows about the cluster, per caller.

The gateway has no rights of its own, so each caller's data is sampled with that caller's credentials and shown to
nobody else. Sampling starts with the caller's first page, and ends after ``IDLE_S`` without one.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from corgi import Corgi, DeadLetters, GroupDescription, GroupSummary, GroupUnit, Identity, Resolution, TopicDescription
from corgi._internal import count_messages, start_task
from corgi.base.errors import CorgiError
from corgi.base.topics.letter_topics import LetterTopic, letter_topics
from corgi.base.topics.part_names import is_bookkeeper
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.gateway.callers import Credentials
from corgi.gateway.console.feed import Feed
from corgi.gateway.console.functions import is_function
from corgi.gateway.console.lag import TOPICS_MAX, UNITS_MAX, GroupLag
from corgi.gateway.console.letter_index import DeadCounts, LetterIndex, Source
from corgi.gateway.console.queue_counts import if_known
from corgi.gateway.console.series import FINE_S, Series
from corgi.gateway.pool import ClientPool

SAMPLE_S = 2.0
IDLE_S = 3_600.0
MONITORS_MAX = 16
GROUPS_MAX = 200  # with a history; any other group is sampled while its page is open
TOPIC_SERIES_MAX = 200
SOURCES_MAX = 100
FEEDS_MAX = 256
AT_ONCE = 8
TOPIC_UNITS_MIN = 4  # the partitions of each lagging topic whose oldest message is read
TOPICS_AT_ONCE = 1_000  # per event loop iteration


class TopicTotals(NamedTuple):
    """The number of stored offsets of a topic, and its messages per second if there are two samples."""

    stored: int
    rate: float | None


class Job(NamedTuple):
    """An action on dead letters that is running or has ended."""

    verb: str
    total: int
    letters: DeadLetters
    task: asyncio.Task[Resolution]


class Monitor:
    """One caller's feeds and histories."""

    def __init__(self, pool: ClientPool, credentials: Credentials) -> None:
        self.used_at = time.monotonic()
        self.credentials = credentials
        self._pool = pool
        self.identity = self._feed(lambda mq: mq.whoami())
        self.health = self._feed(self._health)
        self.topics = self._feed(self._topics)
        self.totals = self._feed(self._totals)
        self.groups = self._feed(self._groups)
        self.lags = self._feed(self._lags)
        self.dead = self._feed(self._dead)
        self.published, self.finished = Series(), Series()
        self.topic_rates: dict[str, Series] = {}
        self.node_rates: dict[int, Series] = {}
        self.group_lags: dict[str, GroupLag] = {}
        self.jobs: dict[Source, Job] = {}
        self._indexes: dict[Source, tuple[LetterIndex, Feed[LetterIndex]]] = {}
        self._ends: tuple[float, dict[int, tuple[int, int]]] = (0.0, {})
        self._requests: dict[int, tuple[float, float]] = {}  # by node: the time and its request counter
        self._on_demand: dict[Hashable, Feed[Any]] = {}

    @property
    def is_refused(self) -> bool:
        """Whether the cluster has refused the credentials in the latest refresh of any feed."""
        return any(feed.error is not None and feed.error.code == "authentication-failed" for feed in self._feeds())

    async def may_continue_with(self, credentials: Credentials) -> bool:
        """Return whether the collected data may be shown to these credentials. A session's ID does not prove that."""
        if credentials == self.credentials:
            return True
        previous = self.identity.value
        if previous is None or self.is_refused:
            return False
        async with self._pool.lease(credentials) as mq:
            current = await mq.whoami()
        return _rights_of(current) == _rights_of(previous)

    def lease(self) -> contextlib.AbstractAsyncContextManager[Corgi]:
        """Borrow the caller's client for work that outlives a request."""
        return self._pool.lease(self.credentials)

    def feed[T](self, key: Hashable, query: Callable[[Corgi], Awaitable[T]]) -> Feed[T]:
        """Return the feed of a query that runs only while a page asks for it."""
        feed = self._on_demand[key] = self._on_demand.pop(key) if key in self._on_demand else self._feed(query)
        if len(self._on_demand) > FEEDS_MAX:
            del self._on_demand[next(iter(self._on_demand))]
        return feed

    def letters(self, source: Source) -> tuple[LetterIndex, Feed[LetterIndex]]:
        """Return the index of a source's dead letters, and the feed that updates it."""
        if source not in self._indexes:
            index = LetterIndex(source)
            self._indexes[source] = index, self._feed(index.update)
            if len(self._indexes) > 2 * SOURCES_MAX:
                del self._indexes[next(iter(self._indexes))]
        return self._indexes[source]

    async def sample_group(self, mq: Corgi, name: str) -> GroupLag:
        """Describe a consumer group and add the result to its history."""
        description = await mq.groups.describe(name)
        lag = self.group_lags.setdefault(name, GroupLag(description))
        lag.topics = await self._sample_topics(mq, lag, description) if description.kind == "queues" else {}
        if lag.topics:
            oldest = sorted([one for part in lag.topics.values() for one in part.oldest], key=lambda one: one.timestamp)
        else:
            oldest = await mq.groups.oldest(description, limit=UNITS_MAX, known=lag.oldest)
        lag.record(time.time(), description, oldest)
        return lag

    async def _sample_topics(self, mq: Corgi, lag: GroupLag, group: GroupDescription) -> dict[str, GroupLag]:
        units: dict[str, list[GroupUnit]] = {}
        for unit in group.units:
            units.setdefault(unit.topic, []).append(unit)
        parts = {topic: replace(group, units=tuple(some)) for topic, some in units.items()}
        lagging = sorted([topic for topic in parts if parts[topic].lag], key=lambda topic: -parts[topic].lag)
        known, slots = await self._known(self.topics), asyncio.Semaphore(AT_ONCE)

        async def sample(topic: str) -> tuple[str, GroupLag]:
            part = lag.topics.get(topic) or GroupLag(parts[topic], topic)
            async with slots:
                limit = max(UNITS_MAX // len(lagging), TOPIC_UNITS_MIN)
                oldest = await mq.groups.oldest(parts[topic], limit=limit, known=part.oldest)
                if is_function(known.get(topic), group.name):
                    part.counts = await if_known(count_messages(mq.queues, topic, group.name))
            part.record(time.time(), parts[topic], oldest)
            return topic, part

        return dict(await asyncio.gather(*map(sample, lagging[:TOPICS_MAX])))

    def poll(self) -> None:
        """Start the samples that are due."""
        for feed in self._sampled():
            feed.poll()

    async def close(self) -> None:
        """Stop sampling, and cancel running actions."""
        tasks = [job.task for job in self.jobs.values() if job.task.cancel()]
        await asyncio.gather(*[feed.close() for feed in self._feeds()], *tasks, return_exceptions=True)

    def _feeds(self) -> list[Feed[Any]]:
        indexes = [feed for _, feed in self._indexes.values()]
        return [self.identity, *self._sampled(), *self._on_demand.values(), *indexes]

    def _sampled(self) -> tuple[Feed[Any], ...]:
        return self.health, self.topics, self.totals, self.groups, self.lags, self.dead

    def _feed[T](self, query: Callable[[Corgi], Awaitable[T]]) -> Feed[T]:
        async def leased() -> T:
            async with self.lease() as mq:
                return await query(mq)

        return Feed(leased)

    @staticmethod
    async def _known[T](feed: Feed[T]) -> T:
        """Return a feed's value, waiting for the first one if necessary."""
        value = feed.value if feed.value is not None else await feed.get(60.0)
        if value is None:
            raise feed.error.copy() if feed.error else CorgiError("timeout")
        return value

    async def _health(self, mq: Corgi) -> dict[str, Any]:
        report = await mq.health(connect_wait=1.0 if self.health.value is None else 0.0)
        now = time.time()
        for node in report["nodes"]:
            requests = node["counters"].get("client_requests", 0.0)
            then, before = self._requests.setdefault(node["node"], (now, requests))
            if now - then >= FINE_S:
                self._requests[node["node"]] = now, requests
                self.node_rates.setdefault(node["node"], Series()).add(now, max(requests - before, 0) / (now - then))
        return report

    async def _topics(self, mq: Corgi) -> dict[str, TopicDescription]:
        return {topic.name: topic for topic in await mq.topics.list()}

    async def _totals(self, mq: Corgi) -> dict[str, TopicTotals]:
        topics = await self._known(self.topics)
        offsets = await mq.topics.offset_totals(list(topics.values()))
        now, (then, before), previous = time.time(), self._ends, self.totals.value or {}
        due = now - then >= FINE_S
        totals = {}
        for at, (name, topic) in enumerate(topics.items(), 1):
            if at % TOPICS_AT_ONCE == 0:
                await asyncio.sleep(0)
            if topic.id in offsets:
                start, end = offsets[topic.id]
                rate = previous[name].rate if name in previous else None
                if due and topic.id in before:
                    rate = max(end - before[topic.id][1], 0) / (now - then)
                totals[name] = TopicTotals(end - start, rate)
        if due:
            self._ends = now, offsets
            if then:
                self._record_rates(now, totals)
        return totals

    def _record_rates(self, now: float, totals: dict[str, TopicTotals]) -> None:
        self.published.add(now, sum(one.rate or 0.0 for one in totals.values()))
        self.topic_rates = {name: series for name, series in self.topic_rates.items() if name in totals}
        for name, one in totals.items():
            if name in self.topic_rates or (one.rate and len(self.topic_rates) < TOPIC_SERIES_MAX):
                self.topic_rates.setdefault(name, Series()).add(now, one.rate or 0.0)

    async def _groups(self, mq: Corgi) -> dict[str, GroupSummary]:
        groups = await mq.groups.list()
        return {one.name: one for one in groups if one.members or not is_bookkeeper(one.name)}

    async def _lags(self, mq: Corgi) -> dict[str, GroupLag]:
        groups = await self._known(self.groups)
        names = sorted(groups, key=lambda name: not groups[name].members)[:GROUPS_MAX]
        lags = {}
        for at in range(0, len(names), AT_ONCE):
            some = names[at : at + AT_ONCE]
            results = await asyncio.gather(*[self.sample_group(mq, name) for name in some], return_exceptions=True)
            for name, result in zip(some, results, strict=True):
                if isinstance(result, GroupLag):
                    lags[name] = result
                elif not isinstance(result, CorgiError) or result.retryable:
                    raise result
        recent = time.time() - 60
        self.group_lags = {name: lag for name, lag in self.group_lags.items() if name in lags or lag.at > recent}
        if rates := [lag.finished.last for lag in lags.values() if lag.finished.last is not None]:
            self.finished.add(time.time(), sum(rates))
        return lags

    async def _dead(self, mq: Corgi) -> DeadCounts:
        """Count the unresolved dead letters of each source that the caller may read."""
        topics, groups = await self._known(self.topics), await self._known(self.groups)
        configs = {name: topic.config for name, topic in topics.items()}
        sizes, unknown = {}, 0
        counted: dict[tuple[str, str], int] = {}  # by the topic that holds the letters, and consumer group
        found = [one for name in configs for one in letter_topics(name, configs, groups)]
        for letters in found + _unlisted_redrive_topics(configs, found):
            source, place = Source(letters.source, letters.group), (letters.name, letters.group)
            try:
                if place not in counted:
                    counted[place] = sum(one.size for one in await source.letters(mq).backlog())
                sizes[source] = counted[place]
            except CorgiError as error:
                if error.retryable:
                    raise
                unknown += error.code not in ("unknown-topic", "unknown-group")  # which have just been deleted
        return DeadCounts(sizes, sum(counted.values()), unknown)


def _rights_of(identity: Identity) -> tuple[object, ...]:
    return identity.user, identity.admin, identity.permissions


def _unlisted_redrive_topics(configs: Mapping[str, Mapping[str, str]], found: list[LetterTopic]) -> list[LetterTopic]:
    """Return the redrive topics that are named but not listed. They are deleted, or hidden from the caller."""
    sources = {(one.source, one.group) for one in found}
    return [
        LetterTopic(name, group, settings.redrive_topic, redrive=True)
        for name, config in configs.items()
        if (settings := ParsedSettings.of(config)).redrive_topic
        for group in settings.settling_groups
        if (name, group) not in sources
    ]


class Monitors:
    """The monitors of all callers. Beyond ``MONITORS_MAX``, the least recently used one is dropped."""

    def __init__(self, pool: ClientPool) -> None:
        self._pool = pool
        self._monitors: dict[Credentials | str, Monitor] = {}

    async def of(self, credentials: Credentials, session_id: str = "") -> Monitor:
        """Return the caller's monitor, and keep it sampling. A provider's session keeps it when its token changes."""
        key = session_id or credentials
        known = self._monitors.get(key)
        if known is not None and not await known.may_continue_with(credentials):
            await self.drop(key)
        if key not in self._monitors and len(self._monitors) >= MONITORS_MAX:
            await self.drop(min(self._monitors, key=lambda other: self._monitors[other].used_at))
        if key not in self._monitors:
            self._monitors[key] = Monitor(self._pool, credentials)
            self._monitors[key].poll()
        monitor = self._monitors[key]
        monitor.credentials = credentials
        monitor.used_at = time.monotonic()
        return monitor

    async def drop(self, key: Credentials | str) -> None:
        """Forget the data of a caller, or of a provider's session."""
        if (monitor := self._monitors.pop(key, None)) is not None:
            await monitor.close()

    @contextlib.asynccontextmanager
    async def sampling(self) -> AsyncIterator[None]:
        """Sample in the background until the block ends."""
        task = start_task(self._sample())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])
            for key in list(self._monitors):
                await self.drop(key)

    async def _sample(self) -> None:
        while True:
            await asyncio.sleep(SAMPLE_S)
            for key, monitor in list(self._monitors.items()):
                revoked = monitor.topics.error is not None and monitor.topics.error.code == "authentication-failed"
                if revoked or time.monotonic() - monitor.used_at > IDLE_S:
                    await self.drop(key)
                elif key in self._monitors:
                    monitor.poll()
