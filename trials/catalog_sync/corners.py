"""Corners of the blocking client and the command line, on a running cluster: `python corners.py [NAME ...]`."""

import asyncio
import contextlib
import itertools
import json
import os
import subprocess
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka
from services import KAFKA, Change

import corgi

CORNERS = {}


def corner(function):
    CORNERS[function.__name__] = function


def topic_with(count: int, **settings) -> str:
    mq.topics.create(name := f"t{uuid.uuid4().hex[:8]}", **settings)
    mq.publish_many(name, [(f"k{n}", str(n)) for n in range(count)])
    return name


def cli(*arguments: str, text: bytes = b"") -> bytes:
    command = (sys.executable, "-m", "corgi", *arguments, f"--cluster={os.environ['CORGI_CLUSTER']}")
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, timeout=60, check=False).stdout


def numbers(messages) -> list[int]:
    return [int(message.value) for message in messages]


def first(subscription, count: int) -> list[int]:
    """Read some messages, for at most 10 s."""
    (timer := threading.Timer(10, subscription.close)).start()
    found = numbers(itertools.islice(subscription, count))
    timer.cancel()
    return found


@corner
def resume_from_seen_offsets():
    name = topic_with(20, partitions=4)
    one = next(iter(mq.replay(name)))
    return len(numbers(mq.replay(name, start={one.partition: one.offset + 1}))), 19


@corner
def break_and_iterate_again():
    with mq.subscribe(topic_with(50, partitions=1), start="earliest") as messages:
        return first(messages, 5) + first(messages, 45), list(range(50))


@corner
def messages_and_then_batches():
    with mq.subscribe(topic_with(50, partitions=1), start="earliest") as messages:
        found = first(messages, 5)
        mq.publish(messages.topic, "50")
        return found + numbers(next(iter(messages.batches())))[:1], list(range(6))


@corner
def close_after_an_error():
    """Closing must not commit a message that was read and not handled (kafka-python 932)."""
    name = topic_with(10, partitions=1)
    with contextlib.suppress(KeyError), mq.subscribe(name, group=name) as messages:
        for message in messages:
            if message.value == b"4":
                raise KeyError
            message.ack()
    with mq.subscribe(name, group=name) as messages:
        return first(messages, 6), list(range(4, 10))


@corner
def seek_after_prefetch():
    name = topic_with(50, partitions=1)
    with mq.subscribe(name, group=name) as messages:
        for message in itertools.islice(messages, 5):
            message.ack()
        messages.seek(30)
        return first(messages, 3), [30, 31, 32]


@corner
def committed_inside_a_compressed_batch():
    """A restart must not repeat the start of a batch (kafka-python 343)."""
    name = topic_with(0, partitions=1)
    producer = confluent_kafka.Producer(KAFKA | {"compression.type": "zstd"})
    for n in range(30):
        producer.produce(name, str(n).rjust(100), f"k{n}")
    producer.flush(20)
    found = [int(line) for _ in range(3) for line in cli("sub", name, "--group", name, "--count", "10").splitlines()]
    return found, list(range(30))


@corner
def tombstones_and_empty_values():
    """A tombstone must differ from an empty value in every client (kafka-go 659)."""
    name = topic_with(0, kind="table", partitions=1)
    mq.publish_many(name, [("gone", None), ("empty", b"")])
    mq.topic(name, Change).publish_many([("typed", None)])
    producer = confluent_kafka.Producer(KAFKA)
    producer.produce(name, None, "kafka")
    producer.flush(20)
    printed = cli("sub", name, "--start", "earliest", "--until-end", "-o", "json").splitlines()
    seen = [json.loads(line)["value"] for line in printed], [one.value for one in mq.topic(name, str).replay()]
    return seen, ([None, "", None, None],) * 2


@corner
def gaps_of_compaction_and_transactions():
    """Readers must pass the gaps, and reach the end (brod 263 and 329, Druid 5404)."""
    name = topic_with(20, kind="table", partitions=1, max_compaction_lag_ms=1000)
    producer = confluent_kafka.Producer(KAFKA | {"transactional.id": name})
    producer.init_transactions(30)
    for value, end in (("100", producer.commit_transaction), ("-1", producer.abort_transaction)):
        producer.begin_transaction()
        for n in range(20):
            producer.produce(name, value, f"k{n}")
        producer.flush(20)
        end(30)
    for _ in range(30):
        if len(replayed := numbers(mq.replay(name, start=5))) == 20:
            break
        time.sleep(1)
    handled = []
    mq.run_batches(lambda some: handled.extend(numbers(some)), name, group=name, until_idle=True)
    found = replayed, handled, mq.get(name, "k3").value, mq.groups.describe(name).lag
    return found, ([100] * 20, [100] * 20, b"100", 0)


@corner
def copy_of_a_topic():
    source, copy = topic_with(1500, partitions=3), topic_with(0)
    mq.publish_many(copy, list(mq.replay(source)))
    return sorted(numbers(mq.replay(copy))), list(range(1500))


@corner
def threads_share_a_subscription():
    name, found = topic_with(0, partitions=3), []
    for at in range(0, 600, 30):
        mq.publish_many(name, [(f"k{n}", str(n)) for n in range(at, at + 30)])
    with mq.subscribe(name, start="earliest") as messages, ThreadPoolExecutor(3) as pool:
        time.sleep(2)
        for part in pool.map(lambda _: first(messages, 200), range(3)):
            found += part
    return len(set(found)), 600


@corner
def reused_buffer_and_headers():
    name, buffer, headers, change = topic_with(0, partitions=1), bytearray(1), {}, Change("a", 0)
    for n in range(20):
        buffer[0], headers["n"] = n, bytes([n])
        mq.publish_nowait(name, buffer, headers=headers)
    with mq.atomic() as tx:
        for n in range(20, 40):
            buffer[0], headers["n"] = n, bytes([n])
            tx.publish(name, buffer, headers=headers)
    found = [(one.value[0], one.header("n")[0]) for one in mq.replay(name)]

    def versions():
        for change.version in range(20):
            yield change

    (typed := mq.topic(topic_with(0, partitions=1), Change)).publish_many(versions())
    return (found, [one.value.version for one in typed.replay()]), ([(n, n) for n in range(40)], list(range(20)))


@corner
def mixed_calls_keep_their_order():
    name = topic_with(0, kind="table", partitions=2)
    for n in range(0, 120, 4):
        mq.publish_nowait(name, str(n).ljust(20_000), key="a")
        mq.publish(name, str(n + 1), key="a")
        mq.publish_nowait(name, str(n + 2), key="a")
        with mq.atomic() as tx:
            tx.publish(name, str(n + 3), key="a")
    return numbers(mq.replay(name)), list(range(120))


@corner
def subscribe_and_then_publish():
    name = topic_with(0, partitions=1)
    with mq.subscribe(name) as messages:
        messages.ready()
        mq.publish(name, "1")
        return first(messages, 1), [1]


@corner
def undecodable_value_in_a_subscription():
    name, found = topic_with(0, partitions=1), []
    mq.publish_many(name, ["1", "2", "x", "3", "4"])
    with mq.topic(name, int).subscribe(start="earliest") as messages:
        (timer := threading.Timer(10, messages.close)).start()
        for _ in range(5):
            with contextlib.suppress(corgi.CorgiError, StopIteration):
                found.append(next(messages).value)
        timer.cancel()
    return found, [1, 2, 3, 4]


@corner
def typed_replay_stops_at_the_undecodable_value():
    name, found = topic_with(0, partitions=1), []
    mq.publish_many(name, ["1", "2", "x", "3"])
    with contextlib.suppress(corgi.CorgiError):
        found.extend(message.value for message in mq.topic(name, int).replay())
    return found, [1, 2]


@corner
def windows_by_timeout():
    """Collect messages for 50 ms at a time, while there is a backlog."""
    name, found = topic_with(0, partitions=1), []
    for n in range(100):
        mq.publish(name, str(n))

    async def collect() -> None:
        async with corgi.connect() as client, client.subscribe(name, start="earliest") as messages:
            for _ in range(100):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(0.05):
                        async for message in messages:
                            found.append(int(message.value))
                            time.sleep(0.005)  # noqa: ASYNC251 (stands for a computation)

    asyncio.run(collect())
    return sorted(set(range(100)) - set(found)), []


@corner
def lines_of_pub_and_sub():
    name = topic_with(0, kind="table", partitions=1)
    cli("pub", name, "--separator", ":", text=b"a:1:2\r\nb: \xff\nc:last")
    return cli("sub", name, "--start", "earliest", "--until-end", "--format", "%k=%v"), b"a=1:2\nb= \xff\nc=last\n"


def check(name: str) -> None:
    try:
        found, expected = CORNERS[name]()
        print(name, "right" if found == expected else f"WRONG: {found!r:.300}", flush=True)
    except corgi.CorgiError as error:
        print(name, "REFUSED:", error.code, error, flush=True)


with corgi.connect_sync() as mq, ThreadPoolExecutor(6) as runner:
    list(runner.map(check, sys.argv[1:] or CORNERS))
