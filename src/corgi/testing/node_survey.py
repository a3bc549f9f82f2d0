"""A survey of a test's node: whether any job of some topics can run now, and when the others are due.

It reads the node's memory in one iteration of its event loop, so nothing changes meanwhile.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf

from corgi.base.ids import Offset
from corgi.base.topics.part_names import batches_name
from corgi.broker.node.node import Node
from corgi.broker.paxos_groups.group import Group
from corgi.broker.queues.dispatch.queue_state import _OFFSET_SHIFT, PARKED
from corgi.broker.queues.partition import GroupConsumers
from corgi.client.app.declarations import GROUP
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settlement_records import SettledKey

DUE_MS = 5  # a timer this close is awaited in real time, because the parts that keep it round differently

Place = tuple[str, int, int]  # a job's topic, partition and offset


@dataclass(slots=True)
class Survey:
    """All times are dates, in ms since 1970.

    Attributes:
        is_busy: Whether the node has work that needs no time to pass.
        ends: The end offsets of all partitions. They change if anything is published.
        own_ends: Those of the apps' topics and their companions.
        held: The jobs that workers have, each with the first one of its key that is in flight.
        postponed: When each postponed job is delivered again.
        retry_ms: The end of the first backoff, or of the first wait for a rate limit.
        delay_ms: The time of the first delayed message.
        schedule_ms: The first time of a schedule.
        has_batches: Whether a batch waits for its jobs.
    """

    is_busy: bool = False
    ends: list[int] = field(default_factory=list)
    own_ends: list[int] = field(default_factory=list)
    held: dict[Place, Place] = field(default_factory=dict)
    postponed: dict[Place, float] = field(default_factory=dict)
    retry_ms: float = inf
    delay_ms: float = inf
    schedule_ms: float = inf
    has_batches: bool = False


def survey_of(node: Node, topics: Collection[str]) -> Survey:
    """Return the state of the jobs in these topics, and the timers of all topics."""
    survey, flows = Survey(), node.services.flows
    leaders = [leader for some in flows._leaders.values() for leader in some.values()]
    survey.is_busy = len(leaders) < len(flows._running) or any(leader.is_busy for leader in leaders)
    names = {*topics, *map(batches_name, topics)}
    unfinished: set[str] = set()
    for group in node.groups:
        _add_timers(survey, group)
        for log in group.machine.partitions.values():
            survey.ends.append(log.end)
            topic = node.meta.topics.by_id.get(log.topic)
            if topic is not None and topic.name.startswith(tuple(names)):
                survey.own_ends.append(log.end)
            if topic is None or topic.name not in names:
                continue
            if group.machine.settled_set(GROUP, log).next_open(log.start) < log.end:
                unfinished.add(topic.name)
                _add_jobs(survey, node, topic.name, log, is_batches=topic.name not in topics)
    batched = {name for name in topics if batches_name(name) in unfinished}
    survey.has_batches = bool(batched)
    survey.is_busy |= not batched <= unfinished or min(survey.delay_ms, survey.schedule_ms) <= node.wall_ms()
    return survey


def _add_timers(survey: Survey, group: Group) -> None:
    machine = group.machine
    survey.is_busy |= group.busy
    survey.delay_ms = min([survey.delay_ms, *[timer.due_ms for _, timer in machine.timers.by_id.items()]])
    times = [schedule.next_ms for schedule in machine.schedules.by_key.values() if schedule.next_ms >= 0]
    survey.schedule_ms = min([survey.schedule_ms, *times])


def _add_jobs(survey: Survey, node: Node, topic: str, log: PartitionLog, *, is_batches: bool) -> None:
    consumers = node.services.led_partitions.find_consumers(SettledKey(GROUP, log.topic, log.partition))
    if consumers is None or _can_deliver(consumers):
        survey.is_busy = True
        return
    dispatch, now_ms = consumers.dispatch, node.wall_ms()
    for leased in dispatch.in_flight.leased:
        first = dispatch.in_flight.in_queue_with(leased)[0]
        survey.held[topic, log.partition, leased] = topic, log.partition, first
    if is_batches:  # the leader wakes a batch when its jobs have ended
        return
    elapsed_ms = consumers.elapsed_ms()
    for offset, tried in dispatch.settled.tries.entries():
        if (left_ms := tried.not_before_ms - elapsed_ms) > 0 and Offset(offset) not in dispatch.in_flight.leased:
            if tried.postponed:
                survey.postponed[topic, log.partition, offset] = now_ms + left_ms
            else:
                survey.retry_ms = min(survey.retry_ms, now_ms + left_ms)
    survey.retry_ms = min(survey.retry_ms, now_ms + _held_back_until_ms(consumers) - consumers.steady_ms())


def _can_deliver(consumers: GroupConsumers) -> bool:
    dispatch, part = consumers.dispatch, consumers.part
    if not consumers.pooled or consumers.absent or dispatch.blocked or consumers.has_pending_work or part.due:
        return True
    if dispatch.next_ms is not None and dispatch.next_ms <= consumers.steady_ms() + DUE_MS:
        return True
    throttle = dispatch.throttle
    is_full = 0 < throttle._concurrency <= len(dispatch.in_flight.leased)
    if dispatch.settled.controls.paused or is_full or throttle.rate_due_ms is not None:
        return False
    return bool(dispatch.ready_count) or dispatch.scanned_to < part.log.end


def _held_back_until_ms(consumers: GroupConsumers) -> float:
    """Return when the dispatcher next lets a job go that is due, on the steady clock.

    It waits for rate limits, and for its own timers, which can be a little later than the stored ones.
    """
    dispatch, now_ms = consumers.dispatch, consumers.elapsed_ms()
    waiting = {offset for offset, tried in dispatch.settled.tries.entries() if tried.not_before_ms > now_ms}
    times = [dispatch.throttle.rate_due_ms] if dispatch.ready_count else []
    heads = [(int(queue.head), queue.until_ms) for queue in dispatch._queues.unpacked.values()]
    for shard in dispatch._queues.packed._shards.values():
        heads += [(state >> _OFFSET_SHIFT, until_ms) for state, until_ms in zip(shard.states, shard.times, strict=True)]
    times += [until_ms for head, until_ms in heads if head not in waiting and until_ms < PARKED]
    return min(filter(None, times), default=inf)
