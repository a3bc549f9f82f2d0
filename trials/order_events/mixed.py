"""Corners in which Kafka's clients meet Corgi's SDK, its command line, or a restart of the nodes."""

import asyncio
import contextlib
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka.admin import NewPartitions
from corners import Case, attempt, observe
from rig import running

import corgi


def work(c: Case, handle, seconds: float, **options) -> None:
    async def run() -> None:
        stop = asyncio.Event()
        asyncio.get_running_loop().call_later(seconds, stop.set)
        async with corgi.connect(c.rig.cluster) as mq:
            await mq.run(handle, c.name, group=c.name, start="earliest", stop=stop, rebalance_timeout=1, **options)

    asyncio.run(run())


def meanwhile(c: Case, call, *arguments):
    began = time.monotonic()
    with ThreadPoolExecutor() as pool:
        done = pool.submit(call, *arguments)
        while not done.done():
            c.poll(0.5)
    return done.result(), round(time.monotonic() - began)


def reset(c: Case, to: str = "earliest"):
    return meanwhile(c, c.rig.corgi, "group", "reset", c.name, c.name, f"--to={to}", "--output=json")


def slow_key_then_kafka(c: Case, order: str = "key"):
    """The SDK has handled later messages exactly once, and Kafka's client continues."""
    seen = []

    async def handle(message) -> None:
        await asyncio.sleep(60 if message.value == b"1" else 0)
        seen.append(message.value.decode())

    c.send(20)
    work(c, handle, 5, semantics="exactly_once", order=order)
    reader = c.reader()
    c.poll()
    yield len(seen), reader, "both handled", sorted(set(seen) & set(reader.seen))


def slow_partition_then_kafka(c: Case):
    yield from slow_key_then_kafka(c, "partition")


def slow_key_then_rewind(c: Case):
    seen = []

    async def handle(message) -> None:
        await asyncio.sleep(60 if message.value == b"3" and not rewound else 0)
        seen.append(message.value.decode())

    c.send(20)
    rewound = False
    work(c, handle, 5)
    yield c.offsets(), c.rewind()
    rewound = True
    seen.clear()
    work(c, handle, 4)
    yield "18 expected", len(seen)


def reset_with_absent_member(c: Case):
    one = c.reader("one")
    c.send()
    c.poll()
    one.commit()
    c.close(one)
    yield reset(c), c.offsets()
    one = c.reader("one")
    c.poll()
    yield one


def reset_with_slow_member(c: Case):
    one = c.reader(options={"enable.auto.commit": True, "auto.commit.interval.ms": 200})
    c.send()
    c.poll()
    yield c.rig.corgi("group", "reset", c.name, c.name, "--to=earliest", "--output=json"), c.offsets()
    c.poll()
    yield one, c.offsets()


def reset_in_transaction(c: Case):
    one = c.reader()
    c.send()
    c.poll()
    producer = c.transactional()
    positions, group = one.consumer.position(one.consumer.assignment()), one.consumer.consumer_group_metadata()
    yield reset(c)
    c.poll(3)
    yield attempt(producer.send_offsets_to_transaction, positions, group, 10), attempt(producer.commit_transaction, 10)
    yield one, c.offsets()


def sdk_and_recreated_topic(c: Case):
    async def run():
        seen, stop = [], asyncio.Event()
        async with corgi.connect(c.rig.cluster) as mq:
            worker = asyncio.create_task(mq.run(seen.append, c.name, group=c.name, start="earliest", stop=stop))
            for number in range(10):
                await mq.publish(c.name, b"old", key=str(number))
            await asyncio.sleep(3)
            c.delete()
            c.rig.create(c.name, 3)
            refused = 0
            for number in range(30):
                try:
                    await mq.publish(c.name, b"new", key=str(number))
                except corgi.CorgiError:
                    refused += 1
            await asyncio.sleep(8)
            stop.set()
            with contextlib.suppress(corgi.CorgiError):
                await worker
            return refused, len(seen), worker.exception(), c.offsets()

    yield asyncio.run(run())


def growth_with_latest(c: Case):
    one = c.reader(options={"auto.offset.reset": "latest"})
    c.poll()
    c.admin.create_partitions([NewPartitions(c.name, 4)])[c.name].result()
    c.poll(6)
    c.send(20, partitions=4)
    c.poll()
    yield one


def sdk_joins_range(c: Case):
    seen = []
    one = c.reader("one", options={"group.remote.assignor": "range"})
    c.poll()
    with ThreadPoolExecutor() as pool:
        done = pool.submit(work, c, seen.append, 10)
        c.poll(6)
        c.send()
        c.poll(9)
    c.send()
    c.poll()
    yield done.exception(), len(seen), one


def restarts(c: Case):
    """All nodes restart while one static member is away and another is busy."""
    one, two = c.reader("one"), c.reader("two")
    c.poll(6)
    c.send()
    c.poll(2)
    one.commit()
    c.close(one)
    for node in c.rig.nodes:
        c.rig.restart(node, signal.SIGKILL)
    yield two.commit(), c.describe()
    one = c.reader("one")
    c.send()
    c.poll(8)
    yield one, two, c.describe()


BOTH = (slow_key_then_kafka, slow_partition_then_kafka, reset_with_absent_member)
NEWER = (slow_key_then_rewind, reset_with_slow_member, reset_in_transaction, sdk_and_recreated_topic, sdk_joins_range)

if __name__ == "__main__":
    cases = [(f, "classic") for f in BOTH] + [(f, "consumer") for f in (*BOTH, *NEWER, growth_with_latest)]
    with running() as cluster, ThreadPoolExecutor(14) as threads:
        for future in [threads.submit(observe, cluster, *case) for case in cases]:
            print(future.exception() or future.result(), flush=True)
        for protocol in ("consumer", "classic"):
            print(observe(cluster, restarts, protocol), flush=True)
