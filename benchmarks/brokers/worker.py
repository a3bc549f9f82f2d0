"""The process for one measurement: drives one client and prints its figures as a line of JSON.

    python -m benchmarks.brokers.worker '{"client": "rdkafka", "test": "throughput", …}'

It also reads the nodes' CPU time and, in the gap test, kills the leader.
"""

import asyncio
import contextlib
import importlib
import json
import os
import secrets
import signal
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, cast

import uvloop
from benchmarks.brokers.client import Client
from benchmarks.brokers.cpu import processor_s
from benchmarks.brokers.page_cache import backed_free_memory, evict

from corgi.lab.bench.histogram import Histogram
from corgi.lab.bench.values import make_values

PARTITIONS = 3  # if the broker has partitions
WORKERS = 3  # that compete for jobs, each with its own connection and up to 1,000 jobs in flight
VALUES = 5_000  # distinct values, reused in a cycle
PATIENCE_S = 60.0
RETRY_S = 0.02
WARM_UP = 100
READ_SHARE = 2  # reading a backlog may take this multiple of its publishing time
PACE_S = 0.005
BEFORE_S, AFTER_S, CALM_S = 1.0, 2.0, 2.0  # load before and after the kill; pause-free time needed to finish
HISTORY_PER_S = 72_000  # single messages for each second of ``Task.seconds``
SINGLE_JOBS_PER_S = 30_000  # the same, for a backlog of jobs
SHARE_JOBS_PER_S = 250_000  # the same, for a backlog that is published in bulk
JOINING_SHARE = 0.2  # of that backlog is not timed, because the consumers get their partitions one after another
AWAITED_RATE = 200
READ_PASSES_MAX = 4
WRITTEN_PER_S = 500_000  # messages that all replicas together may write to the page cache
PAUSE_S = 0.25  # a longer wait counts as a pause

Figures = Mapping[str, float]


@dataclass(frozen=True, slots=True)
class Task:
    """One measurement. ``nodes`` maps the client's addresses to process ids."""

    client: str
    test: str
    addresses: Sequence[str]
    nodes: Mapping[str, int]
    seconds: float
    size: int = 100
    folder: str = ""  # of the cluster
    warming_up: bool = False


class Cost(NamedTuple):
    """What one job takes: seconds, and µs of the brokers' CPU. ``client_cores`` shows whether the client limits it."""

    each_s: float
    cpu_us: float
    client_cores: float = 0.0


class Meter:
    """Measures the time since its construction, and the CPU time of the nodes and of this process."""

    def __init__(self, task: Task) -> None:
        self._nodes = task.nodes.values()
        self._nodes_s = processor_s(self._nodes)
        self._client_s = time.process_time()
        self._began = time.monotonic()

    def cost(self, count: int) -> Cost:
        """Return the cost of each of ``count`` messages."""
        took_s = time.monotonic() - self._began
        used_s = processor_s(self._nodes) - self._nodes_s
        return Cost(took_s / count, used_s / count * 1e6, (time.process_time() - self._client_s) / took_s)


class JobRun(NamedTuple):
    publish: Cost
    drain: Cost


async def throughput(client: Client, task: Task) -> Figures:
    """Publish for ``task.seconds``, then read everything back."""
    topic = await created(client, PARTITIONS)
    values = make_values(VALUES, task.size)
    with backed_free_memory(round(WRITTEN_PER_S * task.seconds * task.size), task.seconds):
        others = Others(task.nodes.values())
        meter = Meter(task)
        count = await client.publish(topic, values, time.monotonic() + task.seconds)
        published = meter.cost(count)
    passes = [await backlog(client, topic, count, task)]
    # One pass of librdkafka can take a fraction of a second. Only its adapter can read a topic again.
    while task.client == "rdkafka" and len(passes) < READ_PASSES_MAX:
        if count * sum(cost.each_s for cost in passes) > task.seconds / 2:
            break
        passes.append(await backlog(client, topic, count, task))
    read = Cost(*map(statistics.mean, zip(*passes, strict=True)))
    figures = {"others": others.cores()}
    await client.delete(topic)
    for name, cost in (("published", published), ("read", read)):
        figures[f"{name}_{task.size}"] = 1 / cost.each_s
        figures[f"{name}_cpu_{task.size}"] = cost.cpu_us
        figures[f"{name}_client_{task.size}"] = cost.client_cores
    return figures


async def backlog(client: Client, topic: str, count: int, task: Task) -> Cost:
    """Time reading from the end of the first batch, because joining a group takes some brokers seconds."""
    first = read = 0
    meter = Meter(task)
    deadline = time.monotonic() + READ_SHARE * task.seconds + PATIENCE_S
    async with contextlib.aclosing(client.batches(topic, count)) as batches:
        async for batch in batches:
            read += len(batch)
            if batch and not first:
                first = read
                meter = Meter(task)
                deadline = time.monotonic() + READ_SHARE * task.seconds
            if read >= count or time.monotonic() > deadline:
                break
        if read <= first:
            raise RuntimeError(f"only {read} of {count} messages arrived")
        return meter.cost(read - first)


async def jobs(client: Client, task: Task) -> Figures:
    """Measure jobs without keys, with keys, and with a batch handler. For other brokers than Corgi, that is one run."""
    plain = keyed = batched = await job_run(client, task, keyed=False)
    figures = {}
    if task.client == "corgi_sdk":
        keyed = await job_run(client, task, keyed=True)
        batched = await job_run(client, task, keyed=False, work="work_in_batches")
        failing = await job_run(client, task, keyed=False, work="work_with_failures")
        figures["failing_jobs_share"] = plain.drain.each_s / failing.drain.each_s
    for prefix, run in (("", plain), ("keyed_", keyed), ("batch_", batched)):
        figures[f"{prefix}jobs"] = 1 / (run.publish.each_s + run.drain.each_s)
        figures[f"{prefix}job_cpu"] = run.publish.cpu_us + run.drain.cpu_us
    return figures


async def shares(client: Client, task: Task) -> Figures:
    """Work off a backlog of a fixed size with share consumers."""
    topic = await created(client, partial(client.create_queue, keyed=False))
    count = round(SHARE_JOBS_PER_S * task.seconds)
    await cast("Any", client).fill(topic, bytes(task.size), count, PARTITIONS)
    cost = await drain(task, topic, count, "work", untimed=round(JOINING_SHARE * count))
    await client.delete(topic)
    return {"share_jobs": 1 / cost.each_s, "share_job_cpu": cost.cpu_us, "share_client": cost.client_cores}


async def retries(client: Client, task: Task) -> Figures:
    """Work off harder backlogs with share consumers: one with failures, and one that was published one at a time."""
    from benchmarks.brokers import single_messages  # only the clients of Kafka have librdkafka

    bulk = (await job_run(client, task, keyed=False)).drain
    failing = (await job_run(client, task, keyed=False, work="work_with_failures")).drain
    count = round(SINGLE_JOBS_PER_S * task.seconds)
    single_messages.write_history(",".join(task.addresses), count, single_messages.JOBS, PARTITIONS)
    single = await drain(task, single_messages.JOBS, count, "work", await cast("Any", client).new_share_group())
    return {
        "share_failing_jobs_share": bulk.each_s / failing.each_s,
        "single_jobs": 1 / single.each_s,
        "single_job_cpu": single.cpu_us,
    }


async def job_run(client: Client, task: Task, *, keyed: bool, work: str = "work") -> JobRun:
    """Publish jobs, then drain them. ``work`` names the method of the client that a worker runs."""
    topic = await created(client, partial(client.create_queue, keyed=keyed))
    values = make_values(VALUES, task.size)
    meter = Meter(task)
    count = await client.publish(topic, values, time.monotonic() + task.seconds)
    published = meter.cost(count)
    drained = await drain(task, topic, count, work)
    await client.delete(topic)
    return JobRun(published, drained)


async def drain(task: Task, topic: str, count: int, work: str, *arguments: str, untimed: int = 0) -> Cost:
    """Work off a backlog. Timing starts after ``untimed`` jobs, because joining a group takes some brokers seconds."""
    finished = asyncio.Event()
    done = first = 0
    meter = Meter(task)

    def handled(more: int) -> None:
        nonlocal done, first, meter
        done += more
        if done > untimed and not first:
            first = done
            meter = Meter(task)
        if done >= count:
            finished.set()

    clients = [await connected(task) for _ in range(WORKERS)]
    workers = [asyncio.create_task(getattr(one, work)(topic, handled, *arguments)) for one in clients]
    waiting = asyncio.create_task(finished.wait())
    ended, _ = await asyncio.wait([waiting, *workers], timeout=PATIENCE_S, return_when=asyncio.FIRST_COMPLETED)
    cost = meter.cost(max(1, done - first))
    for worker in (waiting, *workers):
        worker.cancel()
    await asyncio.wait(workers)
    for one in clients:
        await one.close()
    if ended != {waiting}:
        raise RuntimeError(f"only {done} of {count} jobs were handled: {[one.exception() for one in ended]}")
    return cost


async def awaited(client: Client, task: Task) -> Figures:
    """Publish AWAITED_RATE messages a second, and wait for each. A warm-up does not pause between them."""
    topic = await created(client, PARTITIONS)
    publish = partial(cast("Any", client).publish_one, topic, bytes(task.size))
    for number in range(WARM_UP):
        await publish(number % PARTITIONS)
    taken = Histogram()
    meter = Meter(task)
    start = time.monotonic()
    while time.monotonic() < start + task.seconds:
        if not task.warming_up:
            # The event loop's timers are too coarse.
            time.sleep(max(0.0, start + taken.count / AWAITED_RATE - time.monotonic()))  # noqa: ASYNC251
        began = time.monotonic()
        await publish(taken.count % PARTITIONS)
        taken.record(time.monotonic() - began)
    figures = {"awaited_cpu": meter.cost(taken.count).cpu_us}
    await client.delete(topic)
    for name, share in (("p50", 0.5), ("p99", 0.99), ("p999", 0.999)):
        figures[f"awaited_{name}_ms"] = taken.percentile(share) * 1000
    return figures


async def latency(client: Client, task: Task) -> Figures:
    """Measure the acknowledgement latency of sequential publishes."""
    topic = await created(client, 1)
    values = make_values(VALUES, task.size)
    for value in values[:WARM_UP]:
        await client.publish_one(topic, value)
    taken = Histogram()
    until = time.monotonic() + task.seconds
    while (began := time.monotonic()) < until:
        await client.publish_one(topic, values[taken.count % VALUES])
        taken.record(time.monotonic() - began)
    await client.delete(topic)
    return {"p50_ms": taken.percentile(0.5) * 1000, "p99_ms": taken.percentile(0.99) * 1000}


async def delivery(client: Client, task: Task) -> Figures:
    """Measure the time from a publish until it is acknowledged and a consumer has it, with one message in flight."""
    topic = await created(client, 1)
    values = make_values(VALUES, task.size)
    taken = Histogram()
    async with contextlib.aclosing(client.batches(topic, 1)) as batches:
        await received(batches)  # the topic's first message
        for value in values[:WARM_UP]:
            await client.publish_one(topic, value)
            await received(batches)
        until = time.monotonic() + task.seconds
        while (began := time.monotonic()) < until:
            await client.publish_one(topic, values[taken.count % VALUES])
            await received(batches)
            taken.record(time.monotonic() - began)
    await client.delete(topic)
    return {"delivery_p50_ms": taken.percentile(0.5) * 1000}


async def received(batches: AsyncIterator[list[bytes]]) -> None:
    """Wait for the next message."""
    deadline = time.monotonic() + PATIENCE_S
    while not await anext(batches):
        if time.monotonic() > deadline:
            raise RuntimeError("a published message did not arrive")


async def history(_client: Client, task: Task) -> Figures:
    """Replay messages that were published one at a time: from the disk, and then from the page cache."""
    from benchmarks.brokers import single_messages  # only the clients of Kafka have librdkafka

    bootstrap, count = ",".join(task.addresses), round(HISTORY_PER_S * task.seconds)
    single_messages.write_history(bootstrap, count)
    evict(Path(task.folder))
    figures = {}
    for source in ("disk", "cached"):
        rate, cpu_us = single_messages.replay(bootstrap, count, partial(processor_s, task.nodes.values()))
        figures |= {f"replay_{source}": rate, f"replay_{source}_cpu": cpu_us}
    return figures


async def steady(client: Client, task: Task) -> Figures:
    """Measure the end-to-end latency of everyday traffic: keyed messages from several producers at a fixed rate."""
    from benchmarks.brokers import single_messages  # only the clients of Kafka have librdkafka

    topic = await created(client, single_messages.PARTITIONS)
    cpu_s = partial(processor_s, task.nodes.values())
    latencies, cpu_us = single_messages.steady(",".join(task.addresses), topic, task.seconds, cpu_s)
    await client.delete(topic)
    return {
        "steady_p50_ms": statistics.median(latencies) * 1000,
        "steady_p99_ms": latencies[len(latencies) * 99 // 100] * 1000,
        "steady_cpu": cpu_us,
    }


async def quiet(_client: Client, task: Task) -> Figures:
    """Measure the brokers' CPU use with many topics and consumer groups, and little or no traffic."""
    from benchmarks.brokers import quiet_topics  # only the clients of Kafka have librdkafka

    idle, busy = quiet_topics.measure(",".join(task.addresses), task.seconds, partial(processor_s, task.nodes.values()))
    return {"quiet_idle": 100 * idle, "quiet_busy": 100 * busy}


async def gap(client: Client, task: Task) -> Figures:
    """Kill the leader during sequential publishes, each retried until it is acknowledged."""
    topic = await created(client, 1)
    leader = task.nodes[await client.leader(topic)]
    acknowledged = [time.monotonic()]
    began, killed, troubled = acknowledged[0], 0.0, 0.0
    while not killed or acknowledged[-1] < max(killed + AFTER_S, troubled + CALM_S):
        await acknowledge(client, topic, b"%d" % len(acknowledged))
        now = time.monotonic()
        if now - acknowledged[-1] > PAUSE_S:
            troubled = now
        acknowledged.append(now)
        if not killed and now > began + BEFORE_S:
            os.kill(leader, signal.SIGKILL)
            killed = now
        await asyncio.sleep(PACE_S)
    pauses = [(later, later - earlier) for earlier, later in pairwise(acknowledged)]
    return {
        "gap_ms": 1000 * max(pause for at, pause in pauses if at > killed),
        "gap_before_ms": 1000 * max(pause for at, pause in pauses if at <= killed),
        "lost": len(acknowledged) - await held(client, topic, len(acknowledged)),
    }


async def acknowledge(client: Client, topic: str, value: bytes) -> None:
    """Publish one message, retrying for up to a minute."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return await client.publish_one(topic, value)
        except client.retried:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(RETRY_S)


async def held(client: Client, topic: str, count: int) -> int:
    """Return the number of distinct messages in the topic, which should be ``count``."""
    found: set[bytes] = set()
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            async for batch in client.batches(topic, count):
                found.update(batch)
                if len(found) >= count or time.monotonic() > deadline:
                    return len(found)
        except client.retried:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(RETRY_S)


async def created(client: Client, how: int | Callable[[str], Awaitable[None]]) -> str:
    """Create a topic with ``how`` partitions or by calling it, retrying until all nodes can host it."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        topic = f"peers-{secrets.token_hex(4)}"
        try:
            await (client.create(topic, how) if isinstance(how, int) else how(topic))
            await client.publish_one(topic, b"0")
        except client.retried:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(RETRY_S)
            continue
        return topic


class Others:
    """Measures the CPU use of all processes other than the nodes and this one."""

    def __init__(self, nodes: Collection[int]) -> None:
        self._nodes = nodes
        self._began = time.monotonic()
        self._before = self._used_s()

    def cores(self) -> float:
        """Return the average number of cores used since construction."""
        return max(0.0, self._used_s() - self._before) / (time.monotonic() - self._began)

    def _used_s(self) -> float:
        user, nice, system, _, _, interrupts, soft, *_ = map(int, Path("/proc/stat").read_text().split()[1:9])
        busy = (user + nice + system + interrupts + soft) / os.sysconf("SC_CLK_TCK")
        return busy - processor_s(self._nodes) - time.process_time()


TESTS: Mapping[str, Callable[[Client, Task], Awaitable[Figures]]] = {
    "throughput": throughput,
    "small": throughput,
    "awaited": awaited,
    "retries": retries,
    "quiet": quiet,
    "latency": latency,
    "delivery": delivery,
    "jobs": jobs,
    "shares": shares,
    "history": history,
    "steady": steady,
    "gap": gap,
}


async def connected(task: Task) -> Client:
    library = importlib.import_module(f"benchmarks.brokers.clients.{task.client}")
    client: Client = await library.Client.connect(task.addresses)
    return client


async def measure(task: Task) -> Figures:
    """Connect, run the test and close."""
    client = await connected(task)
    try:
        return await TESTS[task.test](client, task)
    finally:
        await client.close()


def main() -> None:
    task = Task(**json.loads(sys.argv[1]))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        print(json.dumps(runner.run(measure(task))))


if __name__ == "__main__":
    main()
