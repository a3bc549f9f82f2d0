"""The open transactions that hold jobs back, for a node's status.

The leader of a partition knows a transaction only by its producer ID, and another node may have its name. So each node
reports both as far as it knows them, and the client joins them.
"""

from collections.abc import Iterator
from heapq import nsmallest
from itertools import islice

from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.transactions.decisions import Decisions
from corgi.wire.messages import HeldJobs

AGE_MIN_MS = 1_000  # a younger transaction is taking its usual course
LISTED_MAX = 100


def held_jobs(host: ServiceHost) -> tuple[HeldJobs, ...]:
    """Return the partitions that this node leads, and in which jobs wait for a transaction."""
    led = (group for group in host.groups if group.replica.leading)
    return tuple(islice((held for group in led for held in _held_in(host, group)), LISTED_MAX))


def oldest_names(host: ServiceHost, decisions: Decisions) -> dict[int, str]:
    """Return the names of the oldest unfinished transactions whose records this node leads, by producer ID."""
    led = [live for group, live in decisions.live.items() if host.groups[group].replica.leading]
    records = [(record.started_ms, record.producer_id, key) for live in led for key, record in live.items()]
    return {producer_id: key[1:].decode() for _, producer_id, key in nsmallest(LISTED_MAX, records)}


def _held_in(host: ServiceHost, group: PaxosGroup) -> Iterator[HeldJobs]:
    machine = group.machine
    queues = machine.queue_transactions
    for topic_id, partition in queues.undecided:
        log = machine.partitions[topic_id, partition]
        topic = host.meta.topics.by_id.get(topic_id)
        producer_id = -1 if log.transactions is None else log.transactions.holder_of(log.end)
        fence = machine.transactions.running.get(producer_id)
        if topic is None or fence is None:
            continue
        age_ms = host.elapsed_ms(group.id) - fence.log_time_ms
        if age_ms < AGE_MIN_MS:
            continue
        no_jobs = queues.with_undecided(queues.initial_set(log), log)
        if count := no_jobs.count_open(fence.parts[topic_id, partition], log.end):
            yield HeldJobs(topic.name, producer_id, age_ms, count)
