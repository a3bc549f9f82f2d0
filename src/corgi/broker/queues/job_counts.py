"""The number of jobs in each state. Both ``CountQueues`` and the metrics are answered from here.

Counting reads the replicated state, and a dispatcher only if there is one. It therefore works without workers, changes
nothing, and costs the same for any number of ready jobs.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from corgi.base.ids import FIRST_USER_TOPIC, Offset, TopicId
from corgi.base.topics.letter_topics import LetterTopic, letter_topics, slices_in_use, unresolved
from corgi.base.topics.part_names import bookkeeper
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.workers import continuing_jobs, is_waiting_suspect
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.standby import is_primary_group
from corgi.broker.service.waiting_jobs import waiting_jobs
from corgi.core.state.consumers.cursors import CursorKey
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.ending_ranges import Reason
from corgi.core.state.queues.settled import Settled

STATES = ("ready", "running", "retrying", "waiting", "delayed", "dead")
FAILING_SCAN_RUNS = 2_000  # bounds one step of a census
NO_GROUP = ""  # stands for the future consumer group of a topic that has none yet


class Unsettled(NamedTuple):
    """A consumer group's unsettled messages in one partition.

    Attributes:
        due: The part of ``ready`` whose postponement has ended.
        backlog_from: The first unsettled offset that is not waiting.
    """

    ready: int
    running: int
    retrying: int
    waiting: int
    due: int
    backlog_from: Offset


@dataclass(slots=True)
class Jobs:
    """A consumer group's jobs in the partitions of a topic that this node leads.

    Attributes:
        by_state: The counts that this node knows. For a plain topic without a share group, that is only "dead".
        workers: The largest number of workers that are attached to one of the partitions.
        oldest_s: The age of the oldest unsettled message that is not waiting, or 0.
        failing_s: The age of the oldest message that waits for a retry after a failure, or 0.
        paused: Whether the whole consumer group is paused.
        dead_letter_queue: Whether the topic is the redrive topic of another one.
    """

    by_state: Counter[str] = field(default_factory=Counter)
    workers: int = 0
    oldest_s: float = 0.0
    failing_s: float = 0.0
    paused: bool = False
    dead_letter_queue: bool = False


def count_unsettled(log: PartitionLog, settled: Settled, work: GroupConsumers | None, elapsed_ms: int) -> Unsettled:
    """Divide a partition's unsettled messages by state. ``work`` is None if nobody has consumed under this leader."""
    leased = (
        [offset for offset, _ in settled.tries.locks(elapsed_ms)]
        if work is None
        else work.dispatch.in_flight.before(log.end)
    )
    if work is not None and settled.tries:
        leased = [offset for offset in leased if not is_waiting_suspect(work, Offset(offset))]
    running = [offset for offset in leased if offset >= log.start and not settled.has(offset)]
    others = settled.count_open(log.start, log.end) - len(running)
    redelivered = [tried for tried in map(settled.tries.get, leased) if tried is not None] if settled.tries else []
    returned = min(len(settled.tries) - len(redelivered), others)
    postponed = min(settled.tries.postponed - sum(tried.postponed for tried in redelivered), returned)
    not_due, backlog_from = waiting_jobs(settled, log.start, elapsed_ms)
    waiting = min(not_due - sum(tried.state_at(elapsed_ms) == "waiting" for tried in redelivered), postponed)
    retrying, due = returned - postponed, postponed - waiting
    continuing = () if work is None else continuing_jobs(work).keys() - set(running)
    return Unsettled(others - retrying - waiting, len(running) + len(continuing), retrying, waiting, due, backlog_from)


def count_delayed(group: PaxosGroup, topic: TopicId) -> int:
    """Count a topic's timers in one Paxos group."""
    return group.machine.timers.by_id.counts.get(topic, 0)


def count_succeeded(machine: Machine, log: PartitionLog, group: str) -> tuple[int, bool] | None:
    """Return how many jobs have ever succeeded in a partition and whether that is exact, or None without results.

    It is an estimate if endings are not recorded or forgotten, if a reopened job is open, or after a transaction, whose
    marker has no ending.
    """
    if group != log.settings.results_group:
        return None
    endings, settled = machine.settled.endings_of(log), machine.settled_set(group, log)
    first = min(machine.results_implied_from(log), log.end)
    count = log.end - first - settled.count_open(max(first, log.start), log.end)
    is_exact = not first and log.transactions is None and settled.next_open(log.start) >= endings.reopened_to
    for index, (firsts, marks) in enumerate(endings.chunks):
        ends = (*firsts[1:], min(endings.end_of(index), log.end))
        for low, high, (reason, _, _) in zip(firsts, ends, marks, strict=True):
            if reason > Reason.NO_RESULT and high > first:
                count -= high - max(low, first)
                is_exact = is_exact and reason < Reason.FORGOTTEN
    return max(count, 0), is_exact


class JobCensus:
    """One count of the jobs in all partitions that this node leads.

    Attributes:
        jobs: The result of ``count``, by topic and consumer group.
    """

    def __init__(self, host: ServiceHost, led: LedPartitions) -> None:
        self.jobs: defaultdict[tuple[str, str], Jobs] = defaultdict(Jobs)
        self._host = host
        self._led = led
        self._groups: defaultdict[TopicId, set[str]] = defaultdict(set)
        self._letters: defaultdict[str, list[LetterTopic]] = defaultdict(list)  # by the topic that holds them

    def count(self) -> Iterator[None]:
        """Count in small steps, between which the node may do anything else."""
        yield from self._find_consumer_groups()
        yield from self._find_letter_topics()
        for group in list(self._host.groups):
            with_timers: set[tuple[TopicId, str]] = set()
            for log in list(group.machine.partitions.values()) if _leads(group) else ():
                topic = self._host.meta.topics.by_id.get(log.topic)
                if topic is not None and log.topic >= FIRST_USER_TOPIC:
                    yield from self._count_partition(group, topic, log, with_timers)

    def _find_consumer_groups(self) -> Iterator[None]:
        """Use followers' replicas too, because a consumer group may have used only some partitions so far."""
        for group in list(self._host.groups):
            for (topic, _), sets in list(group.machine.settled.by_partition.items()) if group.is_serving else ():
                self._groups[topic].update(sets)
                yield

    def _find_letter_topics(self) -> Iterator[None]:
        configs = {topic.name: topic.config for topic in self._host.meta.topics.by_id.values()}
        names: set[str] = set().union(*self._groups.values())
        names.update(*[group.machine.cursors.groups() for group in self._host.groups if group.is_serving])
        for name in configs:
            for letters in letter_topics(name, configs, names):
                if self._counts_here(letters.group, configs[letters.source]):
                    self._letters[letters.name].append(letters)
            yield

    def _count_partition(
        self, group: PaxosGroup, topic: Topic, log: PartitionLog, with_timers: set[tuple[TopicId, str]]
    ) -> Iterator[None]:
        yield
        for name in self._consumers_of(group, topic, log):
            if not (_leads(group) and log.open):
                return
            if not self._counts_here(name, topic.config, group.machine.settled.own_groups(log)):
                continue
            self._count_jobs(group, topic, log, name)
            if (log.topic, name) not in with_timers:
                with_timers.add((log.topic, name))
                self.jobs[topic.name, name].by_state["delayed"] += count_delayed(group, log.topic)
            yield
        for letters in self._letters.get(topic.name, ()):
            if not (_leads(group) and log.open):
                return
            self.jobs[letters.source, letters.group].by_state["dead"] += _count_dead(group, log, letters)
            if letters.redrive:
                self.jobs[topic.name, letters.group].dead_letter_queue = True
            yield

    def _counts_here(self, name: str, config: Mapping[str, str], own: Collection[str] = ()) -> bool:
        """Return False for the jobs that a standby leaves to its primary."""
        if name == NO_GROUP:
            return not ParsedSettings.of(config).follows_jobs
        return not is_primary_group(name, config, own)

    def _consumers_of(self, group: PaxosGroup, topic: Topic, log: PartitionLog) -> list[str]:
        if topic.settings.queues:
            return sorted({*self._groups.get(log.topic, ()), *topic.settings.settling_groups}) or [NO_GROUP]
        shares = group.machine.settled.by_partition.get((log.topic, log.partition), ()) if group.is_serving else ()
        return sorted(shares)

    def _count_jobs(self, group: PaxosGroup, topic: Topic, log: PartitionLog, name: str) -> None:
        settled, part = group.machine.visible_set(name, log), self._led.partitions.get((log.topic, log.partition))
        work = None if part is None or part.ended else part.works.get(name)
        jobs = self.jobs[topic.name, name]
        counts = count_unsettled(log, settled, work, self._host.elapsed_ms(group.id))
        jobs.by_state.update(
            ready=counts.ready, running=counts.running, retrying=counts.retrying, waiting=counts.waiting, dead=0
        )
        if work is not None:
            jobs.workers = max(jobs.workers, len(work.workers))
        jobs.paused |= settled.controls.paused
        jobs.oldest_s = max(jobs.oldest_s, self._age_s(log, counts.backlog_from))
        if counts.retrying:
            jobs.failing_s = max(jobs.failing_s, self._age_s(log, _first_failing(log, settled)))

    def _age_s(self, log: PartitionLog, offset: Offset) -> float:
        if offset >= log.end or log.find(offset) >= log.count:
            return 0.0
        published_ms = log.timestamp_near(offset)
        return (self._host.wall_ms() - published_ms) / 1000 if published_ms >= 0 else 0.0


def _first_failing(log: PartitionLog, settled: Settled) -> Offset:
    """Return the offset of the oldest failing job. After many postponed or leased ones, return the next offset."""
    for number, (first, _, tried) in enumerate(settled.tries.runs_in(log.start, log.end)):
        if number == FAILING_SCAN_RUNS or not (tried.postponed or tried.holder):
            return Offset(first)
    return log.end


def _leads(group: PaxosGroup) -> bool:
    return group.is_serving and group.replica.leading


def _count_dead(group: PaxosGroup, log: PartitionLog, letters: LetterTopic) -> int:
    if letters.redrive:
        return group.machine.visible_set(letters.group, log).count_open(log.start, log.end)
    cursors = group.machine.cursors
    key = CursorKey(bookkeeper(letters.group), log.topic, log.partition, 0)
    in_use = [cursors.get(key._replace(slice=number)) for number in range(slices_in_use(cursors.get(key).metadata))]
    return sum(end - first for first, end in unresolved(log.start, log.end, in_use))
