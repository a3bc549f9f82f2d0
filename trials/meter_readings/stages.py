"""The pipeline's stages. Each runs until SIGTERM, and a producer prints its acknowledged readings."""

import asyncio
import collections
import json
import logging
import os
import signal
import sys
import threading

import aiokafka
import confluent_kafka

import corgi

SERVERS = os.environ["KAFKA_SERVERS"]
STOP = threading.Event()
METERS = 40


def confluent(name: str) -> None:
    def report(error, message) -> None:
        if error:
            print("failed", error, file=sys.stderr)
        else:
            print(message.key().decode(), message.value().decode(), message.partition(), message.offset())

    producer = confluent_kafka.Producer({"bootstrap.servers": SERVERS})
    for number in range(100_000):
        producer.produce("readings", str(number), f"{name}-{number % METERS}", on_delivery=report)
        producer.poll(0)
        if STOP.wait(0.02):
            break
    producer.flush(60)


async def aio(name: str) -> None:
    async with aiokafka.AIOKafkaProducer(bootstrap_servers=SERVERS) as producer:
        for number in range(100_000):
            meter = f"{name}-{number % METERS}"
            try:
                stored = await producer.send_and_wait("readings", str(number).encode(), meter.encode())
                print(meter, number, stored.partition, stored.offset)
            except aiokafka.errors.KafkaError as error:
                print("failed", repr(error), file=sys.stderr)
            await asyncio.sleep(0.02)
            if STOP.is_set():
                break


def aggregate(name: str) -> None:
    """Turn each poll into one message per meter, in a transaction. An error ends the process."""
    producer = confluent_kafka.Producer({"bootstrap.servers": SERVERS, "transactional.id": name})
    producer.init_transactions()
    settings = {"group.id": "aggregators", "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    consumer = confluent_kafka.Consumer({"bootstrap.servers": SERVERS, **settings})
    consumer.subscribe(["readings"])
    while not STOP.is_set():
        meters, ends = collections.defaultdict(list), {}
        message = consumer.poll(0.5)
        for remaining in reversed(range(200)):
            if message is None:
                break
            if message.error():
                print(message.error(), file=sys.stderr)
                break
            meters[message.key()].append([int(message.value()), message.partition(), message.offset()])
            ends[message.partition()] = message.offset() + 1
            message = consumer.poll(0) if remaining else None
        if not ends:
            continue
        producer.begin_transaction()
        for meter, readings in meters.items():
            producer.produce("usage", json.dumps(readings), meter)
        offsets = [confluent_kafka.TopicPartition("readings", *end) for end in ends.items()]
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
        producer.commit_transaction()
        STOP.wait(0.2)
    consumer.close()


async def aggregate_aio(name: str) -> None:
    """Do the same with aiokafka."""
    settings = {"group_id": "aggregators", "enable_auto_commit": False, "auto_offset_reset": "earliest"}
    async with (
        aiokafka.AIOKafkaProducer(bootstrap_servers=SERVERS, transactional_id=name) as producer,
        aiokafka.AIOKafkaConsumer("readings", bootstrap_servers=SERVERS, **settings) as consumer,
    ):
        while not STOP.is_set():
            if batches := await consumer.getmany(timeout_ms=500, max_records=200):
                async with producer.transaction():
                    for records in batches.values():
                        for record in records:
                            value = json.dumps([[int(record.value), record.partition, record.offset]])
                            await producer.send("usage", value.encode(), record.key)
                    ends = {partition: records[-1].offset + 1 for partition, records in batches.items()}
                    await producer.send_offsets_to_transaction(ends, "aggregators")
                await asyncio.sleep(0.2)


async def bill(_name: str) -> None:
    async def handle(message):
        return [corgi.Message(topic=topic, key=message.key, value=message.value) for topic in ("bills", "state")]

    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with corgi.connect(os.environ["CORGI_CLUSTER"]) as mq:
        print(await mq.run(handle, "usage", group="billing", semantics="exactly_once", start="earliest", stop=stop))


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(name)s %(message)s")
    signal.signal(signal.SIGTERM, lambda *_: STOP.set())
    stage = {stage.__name__: stage for stage in (confluent, aio, aggregate, aggregate_aio, bill)}[sys.argv[1]]
    if coroutine := stage(sys.argv[2]):
        asyncio.run(coroutine)
