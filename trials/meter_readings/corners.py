"""Corners of the pipeline: added partitions, aborted transactions, retention and offset resets."""

import asyncio
import logging
import sys
import traceback

import aiokafka
import confluent_kafka
from rig import Rig, running

import corgi


def transact(producer, topic: str, values: list[str], end: str) -> None:
    producer.begin_transaction()
    for value in values:
        producer.produce(topic, value, "meter", partition=0)
        producer.flush(20)
    if end != "open":
        getattr(producer, f"{end}_transaction")(20)


def transactional(rig: Rig, name: str) -> confluent_kafka.Producer:
    producer = confluent_kafka.Producer({"bootstrap.servers": rig.servers, "transactional.id": name})
    producer.init_transactions(20)
    return producer


async def drain(mq, topic: str, group: str, **options) -> list[str]:
    seen = []

    async def handle(message) -> None:
        seen.append(message.value.decode())

    await mq.run(handle, topic, group=group, until_idle=True, **{"semantics": "exactly_once", **options})
    return seen


async def grown_table(rig: Rig, mq) -> None:
    await mq.topics.create("table", kind="table", partitions=2)
    await mq.publish_many("table", [(f"m{n}", b"old") for n in range(20)])
    print(rig.corgi("topic", "alter", "table", "--partitions=3"))
    await asyncio.sleep(1)
    print("states found, of 20:", sum([await mq.get("table", f"m{n}") is not None for n in range(20)]))


async def colocated_state(rig: Rig, mq) -> None:
    """The worker must warn of hidden state if librdkafka chose the input's partition, or the input has grown."""
    await mq.topics.create("input", partitions=2)
    await mq.topics.create("latest", kind="table", partitions=2, colocate_with="input")

    async def handle(message):
        return corgi.Message(topic="latest", key=message.key, value=message.value)

    for value in (b"sdk", b"librdkafka", b"grown"):
        if value == b"grown":
            await mq.topics.alter("input", partitions=3)
        if value == b"librdkafka":
            producer = confluent_kafka.Producer({"bootstrap.servers": rig.servers})
            for n in range(20):
                producer.produce("input", value, f"m{n}")
            producer.flush(20)
        else:
            await mq.publish_many("input", [(f"m{n}", value) for n in range(20)])
        print(await mq.run(handle, "input", group="s", semantics="exactly_once", start="earliest", until_idle=True))
        print(value, "current, of 20:", sum([(await mq.get("latest", f"m{n}")).value == value for n in range(20)]))


async def resets(rig: Rig, mq) -> None:
    await mq.topics.create("mixed", partitions=1)
    producer = transactional(rig, "resets")
    for values, end in [(["a", "b"], "commit"), (["X", "Y"], "abort"), (["c"], "commit"), (["Z"], "abort")]:
        transact(producer, "mixed", values, end)
    print("abc:", await drain(mq, "mixed", "r", start="earliest"), "lag", (await mq.groups.describe("r")).lag)
    await mq.groups.reset("r", "mixed", 4)
    print("c:", await drain(mq, "mixed", "r"))
    for how, expected in [("--to-earliest", "abc"), ("--shift-by=-6", "bc"), ("--by-duration=PT1H", "abc")]:
        print(rig.kafka_groups("--reset-offsets", "--group=r", "--topic=mixed", how, "--execute"))
        print(f"{expected}:", await drain(mq, "mixed", "r"))
    await mq.topics.trim("mixed", before={0: 4})
    await mq.groups.reset("r", "mixed", "earliest")
    print("c:", await drain(mq, "mixed", "r"))
    transact(producer, "mixed", ["d"], "open")
    print(await mq.groups.reset("r", "mixed", "latest"))
    producer.commit_transaction(20)
    print("nothing:", await drain(mq, "mixed", "r"))
    print(rig.corgi("group", "reset", "r", "mixed", "--to=1000"), rig.corgi("group", "reset", "r", "mixed", "--to=0"))


async def retention(rig: Rig, mq) -> None:
    await mq.topics.create("short", partitions=1, retention_ms=2000)
    producer = transactional(rig, "retention")
    async with aiokafka.AIOKafkaProducer(bootstrap_servers=rig.servers, enable_idempotence=True) as idle:
        await idle.send_and_wait("short", b"a")
        await drain(mq, "short", "t", start="earliest")
        await idle.send_and_wait("short", b"expired")
        transact(producer, "short", ["open"], "open")
        await asyncio.sleep(15)
        print(await mq.topics.offsets("short", "earliest"), "lag", (await mq.groups.describe("t")).lag)
        producer.commit_transaction(20)
        await asyncio.sleep(10)
        print(await mq.topics.offsets("short", "earliest"), "lag", (await mq.groups.describe("t")).lag)
        print("nothing:", await drain(mq, "short", "t"), "lag", (await mq.groups.describe("t")).lag)
        await mq.topics.alter("short", retention_ms=None)
        await idle.send_and_wait("short", b"b")
    print("b:", await drain(mq, "short", "t"))


async def compacted_transactions(rig: Rig, mq) -> None:
    await mq.topics.create("squeezed", kind="table", partitions=1, max_compaction_lag_ms=1000, delete_retention_ms=1000)
    producer = transactional(rig, "compaction")
    for n in range(30):
        transact(producer, "squeezed", [f"good{n}"], "commit")
        transact(producer, "squeezed", [f"BAD{n}"], "abort")
    for _ in range(3):
        options = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
        async with aiokafka.AIOKafkaConsumer("squeezed", bootstrap_servers=rig.servers, **options) as consumer:
            batches = [await consumer.getmany(timeout_ms=1000) for _ in range(3)]
            values = [record.value for batch in batches for records in batch.values() for record in records]
            print(len(values), values[-2:], "position", await consumer.position(aiokafka.TopicPartition("squeezed", 0)))
        print("good29:", (await mq.get("squeezed", "meter")).value, [m.value async for m in mq.replay("squeezed")][-2:])
        await asyncio.sleep(3)
    print((await drain(mq, "squeezed", "q", start="earliest"))[-2:], "lag", (await mq.groups.describe("q")).lag)


async def expired_marker(rig: Rig, mq) -> None:
    """A consumer group that has read everything must get no warning of lost messages."""
    await mq.topics.create("quiet", partitions=1)
    transact(transactional(rig, "marker"), "quiet", ["a"], "commit")
    print("a:", await drain(mq, "quiet", "m", start="earliest"))
    await mq.topics.trim("quiet", before="latest")
    await mq.publish("quiet", b"b")
    print("b:", await drain(mq, "quiet", "m"))


async def growth_while_stopped(rig: Rig, mq) -> None:
    await mq.topics.create("growing", partitions=1)
    await drain(mq, "growing", "g", start="latest")
    await mq.topics.alter("growing", partitions=2)
    for partition in (0, 1):
        await mq.publish("growing", str(partition).encode(), partition=partition)
    print("lag 2:", (await mq.groups.describe("g")).lag)
    print("0 and 1:", await drain(mq, "growing", "g", start="latest"))


async def workers_start_together(rig: Rig, mq) -> None:
    """Three workers start within milliseconds, after partitions were added to their stopped consumer group."""

    async def work(topic: str, delay_s: float, seen: list[int]) -> None:
        await asyncio.sleep(delay_s)
        stop = asyncio.Event()
        asyncio.get_running_loop().call_later(2.5, stop.set)
        async with corgi.connect(rig.cluster) as own:
            await own.run(lambda message: seen.append(message.partition), topic, group=topic, stop=stop)

    for gap_ms in range(12):
        topic, seen = f"deploy-{gap_ms}", []
        await mq.topics.create(topic, partitions=1)
        await drain(mq, topic, topic, start="latest")
        await mq.topics.alter(topic, partitions=6)
        for partition in range(6):
            await mq.publish(topic, b"reading", partition=partition)
        await asyncio.gather(*[work(topic, n * gap_ms / 1000, seen) for n in range(3)])
        print("0 to 5:", sorted(seen))


async def reset_while_running(rig: Rig, mq) -> None:
    for topic in ("source", "sink"):
        await mq.topics.create(topic, partitions=3)
    await mq.publish_many("source", [(f"m{n}", b"1") for n in range(50)])

    async def handle(message):
        return corgi.Message(topic="sink", key=message.key, value=message.value)

    stop = asyncio.Event()
    options = {"group": "w", "semantics": "exactly_once", "start": "earliest", "stop": stop}
    workers = [asyncio.create_task(mq.run(handle, "source", **options)) for _ in range(2)]
    for expected in (50, 100, 150):
        await asyncio.sleep(3)
        print(expected, len([message async for message in mq.replay("sink")]))
        await asyncio.to_thread(rig.corgi, "group", "reset", "w", "source", "--to=earliest")
    arguments = "--reset-offsets", "--group=w", "--topic=source", "--to-earliest", "--execute"
    print(await asyncio.to_thread(rig.kafka_groups, *arguments))
    await mq.topics.delete("sink")
    await mq.topics.create("sink", partitions=2)
    await mq.publish_many("source", [(f"m{n}", b"2") for n in range(50)])
    await asyncio.sleep(8)
    print("50 in the recreated topic:", len([message async for message in mq.replay("sink")]))
    stop.set()
    print(await asyncio.gather(*workers))


async def main(rig: Rig) -> None:
    corners = [grown_table, colocated_state, resets, retention, compacted_transactions]
    corners += [expired_marker, growth_while_stopped, workers_start_together, reset_while_running]
    async with corgi.connect(rig.cluster) as mq:
        for corner in corners:
            if corner.__name__ in sys.argv or not sys.argv[1:]:
                print("==", corner.__name__)
                try:
                    await asyncio.wait_for(corner(rig, mq), 60)
                except corgi.CorgiError, TimeoutError:
                    traceback.print_exc()


if __name__ == "__main__":
    logging.basicConfig()
    with running() as cluster:
        asyncio.run(main(cluster))
