"""Benchmark of the write outage when a leader is killed with SIGKILL, broken down by phase.

Every partition receives publishes at a fixed rate. A partition's write gap is the longest wait for an acknowledgement,
counted from the scheduled time, and the result is the maximum over all partitions. Measuring the pause between any two
acknowledgements would hide one stalled group. Afterwards all messages are read back.

The phases come from the logs of the surviving nodes, which share this process's clock: kill → first peer sees the
connection close → Prepare sent → majority of promises → new leader's first accept durable → client acknowledged.
"""

import asyncio
import json
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi, connect
from corgi.client.messages import TopicDescription
from corgi.client.publish.receipts import PendingReceipt
from corgi.client.tasks import start_task
from corgi.lab.bench.audit import Item, Verdict, audit
from corgi.lab.bench.pace import schedule
from corgi.lab.bench.target import Target, check_count, fresh_topic
from corgi.lab.bench.values import SIZE_MIN, Stamps

LEAST_RATE = 50.0  # publishes per second and partition; a lower rate measures the gap too coarsely
DRAIN_S = 60.0
WARM_UP_S = 0.25
EVENTS = ("peer-lost", "prepare-sent", "promise-quorum", "leading")


@dataclass(frozen=True, slots=True)
class FailoverOptions:
    """``rate`` is per partition. The load runs for ``before_s`` before the kill and ``after_s`` after it."""

    rate: float = LEAST_RATE
    partitions: int = 8
    size: int = 100
    before_s: float = 2.0
    after_s: float = 2.0
    restart: bool = True

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("rate", self.rate, 1, 10_000)
        check_count("partitions", self.partitions, 1, 1_000)
        check_count("size", self.size, SIZE_MIN, 1 << 20)
        check_count("before", self.before_s, 0.5, 3_600)
        check_count("after", self.after_s, 0.5, 3_600)


@dataclass(slots=True)
class Publishes:
    """The record of all publishes. Times are monotonic seconds."""

    sent: list[Item] = field(default_factory=list)  # (partition, value) of acknowledged publishes
    unknown: list[Item] = field(default_factory=list)
    waits: list[tuple[int, float, float]] = field(default_factory=list)  # partition, due, acknowledged
    errors: Counter[str] = field(default_factory=Counter)

    def pauses_s(self, since: float) -> dict[int, float]:
        """Return each partition's longest wait among the publishes that ended at or after this time."""
        pauses: dict[int, float] = {}
        for partition, due, acknowledged in self.waits:
            if acknowledged >= since:
                pauses[partition] = max(pauses.get(partition, 0.0), acknowledged - due)
        return pauses

    def longest_wait_before_s(self, fault: float) -> float:
        """Return the longest wait that began after the warm-up and ended before the time of the fault."""
        warm = min(due for _, due, _ in self.waits) + WARM_UP_S
        return max((ended - due for _, due, ended in self.waits if warm <= due and ended < fault), default=0.0)


async def failover(target: Target, options: FailoverOptions) -> dict[str, Any]:
    """Kill one leader. Return {"gap_ms", "gap_before_ms", "terms_ms", "lost", "duplicated", "reordered", …}.

    The node is restarted at the end. Raises "invalid-argument" unless the benchmark started the cluster.
    """
    options.check()
    local = target.require_local("this benchmark kills a node, so it needs its own cluster")
    async with connect(target.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=options.partitions)
        published = Publishes()
        load = start_task(publish_load(mq, topic, options, published))
        await asyncio.sleep(options.before_s)
        victim, groups = busiest_leader(await mq.topics.describe(topic))
        killed = await asyncio.to_thread(local.kill, victim)
        await load
        if options.restart:
            await asyncio.to_thread(local.start_nodes, [local.node(victim)])
        verdict = await read_back(mq, topic, published)
        await mq.topics.delete(topic)
    pauses = published.pauses_s(killed)
    slowest = max(pauses, key=lambda partition: pauses[partition])
    logs = [node.log for node in local.nodes if node.node != victim]
    return {
        "gap_ms": _ms(pauses[slowest]),
        "gap_before_ms": _ms(published.longest_wait_before_s(killed)),
        "terms_ms": terms_ms(read_events(logs), killed, groups, _first_acknowledged(published, killed)),
        "victim": victim,
        "groups_led": len(groups),
        "slowest_partition": slowest,
        "publishes": len(published.waits),
        "errors": dict(published.errors),
        **verdict._asdict(),
    }


def busiest_leader(topic: TopicDescription) -> tuple[int, set[int]]:
    """Return the node that leads the most partitions of the topic, and the groups that it leads."""
    led = Counter(partition.leader for partition in topic.partitions if partition.leader)
    if not led:
        raise CorgiError("no-quorum", "no partition has a leader")
    victim = max(led, key=lambda node: (led[node], -node))
    return victim, {partition.group for partition in topic.partitions if partition.leader == victim}


def read_events(logs: Iterable[Path]) -> list[dict[str, Any]]:
    """Return the takeover events from the nodes' logs, in time order."""
    events: list[dict[str, Any]] = []
    for log in logs:
        for line in log.read_text(encoding="utf-8", errors="replace").splitlines():
            if line.startswith("{"):
                event = json.loads(line)
                if event["event"] in EVENTS:
                    events.append(event)
    return sorted(events, key=lambda event: float(event["monotonic_s"]))


def terms_ms(
    events: Sequence[Mapping[str, Any]], killed: float, groups: set[int], acknowledged: float
) -> dict[str, float]:
    """Return the ms from the kill to each phase: the first close, and the victim's slowest group for the others."""
    after = [event for event in events if float(event["monotonic_s"]) >= killed]
    terms: dict[str, float] = {}
    closes = [float(event["monotonic_s"]) for event in after if event["event"] == "peer-lost"]
    if closes:
        terms["connection_closed"] = _ms(min(closes) - killed)
    for name, key in (("prepare-sent", "prepare"), ("promise-quorum", "promises"), ("leading", "first_accept")):
        first_of: dict[int, float] = {}
        for event in after:
            if event["event"] == name and event["group"] in groups:
                first_of.setdefault(event["group"], float(event["monotonic_s"]))
        if first_of:
            terms[key] = _ms(max(first_of.values()) - killed)
    terms["client_acknowledged"] = _ms(acknowledged - killed)
    return terms


async def publish_load(
    mq: Corgi, topic: str, options: FailoverOptions, published: Publishes, enough: Callable[[], bool] = lambda: False
) -> None:
    """Publish round-robin at the configured rate until the time is up or ``enough``, then await all results."""
    stamps = Stamps(options.size)
    rate = options.rate * options.partitions
    count = round(rate * (options.before_s + options.after_s))
    async with asyncio.TaskGroup() as tasks:
        async for number, due in schedule(rate, count):
            if enough():
                break
            partition = number % options.partitions
            value = stamps.value(number, due)
            pending = mq.publish_nowait(topic, value, partition=partition)
            tasks.create_task(_acknowledged(pending, partition, value, due, published))


async def _acknowledged(
    pending: PendingReceipt, partition: int, value: bytes, due: float, published: Publishes
) -> None:
    try:
        await pending
    except CorgiError as error:
        published.errors[error.code] += 1
        published.unknown.append((partition, value))
    else:
        published.sent.append((partition, value))
    published.waits.append((partition, due, time.monotonic()))


async def read_back(mq: Corgi, topic: str, published: Publishes) -> Verdict:
    """Read every partition to its end with a new subscription, and audit the result."""
    ends = {partition: end for partition, end in (await mq.topics.offsets(topic, "latest")).items() if end}
    seen: list[Item] = []
    async with asyncio.timeout(DRAIN_S), mq.subscribe(topic, start="earliest") as subscription:
        async for batch in subscription.batches():
            seen.extend((message.partition, message.value) for message in batch)
            if batch[-1].offset + 1 >= ends.get(batch[-1].partition, 0):
                ends.pop(batch[-1].partition, None)
            if not ends:
                break
    in_order = sorted(published.sent, key=lambda item: item[1] if isinstance(item[1], bytes) else b"")
    return audit(in_order, seen, unacknowledged=published.unknown)


def _first_acknowledged(published: Publishes, killed: float) -> float:
    """Return when the last partition received its first acknowledgement after the kill."""
    first: dict[int, float] = {}
    for partition, _, acknowledged in published.waits:
        if acknowledged >= killed:
            first[partition] = min(first.get(partition, acknowledged), acknowledged)
    return max(first.values(), default=killed)


def _ms(seconds: float) -> float:
    return round(seconds * 1000, 2)
