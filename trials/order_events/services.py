"""The shop's services. Each prints the events that it has published or handled, and stops on SIGTERM."""

import asyncio
import os
import signal
import sys
import threading
import time

import aiokafka
import confluent_kafka as ck
import kafka

import corgi

SERVERS = os.environ["KAFKA_SERVERS"]
STOP = threading.Event()


def events(source: str):
    for number in range(20_000):
        if STOP.is_set():
            return
        key = f"{source}{number % 12}"
        yield key.encode(), f"{key}:{number}".encode()


def web() -> None:
    def report(error, message) -> None:
        print(error or message.value().decode(), file=sys.stderr if error else sys.stdout)

    producer = ck.Producer({"bootstrap.servers": SERVERS, "enable.idempotence": True, "partitioner": "murmur2_random"})
    for key, value in events("web"):
        producer.produce("orders", value, key, on_delivery=report)
        producer.poll(0)
        time.sleep(0.03)
    producer.flush(30)


async def app() -> None:
    options = {"enable_idempotence": True, "metadata_max_age_ms": 5000}
    async with aiokafka.AIOKafkaProducer(bootstrap_servers=SERVERS, **options) as producer:
        for key, value in events("app"):
            await producer.send_and_wait("orders", value, key)
            print(value.decode())
            await asyncio.sleep(0.05)


async def till() -> None:
    async with corgi.connect(os.environ["CORGI_CLUSTER"]) as mq:
        for key, value in events("till"):
            await mq.publish("orders", value, key=key)
            print(value.decode())
            await asyncio.sleep(0.05)


def consumer_of(group: str, protocol: str, instance: str, options: dict) -> ck.Consumer:
    config = {"bootstrap.servers": SERVERS, "group.id": group, "group.protocol": protocol, **options}
    config |= {"auto.offset.reset": "earliest", "topic.metadata.refresh.interval.ms": 5000}
    if protocol == "classic":
        config |= {"session.timeout.ms": 10_000, "heartbeat.interval.ms": 1000}
    if instance:
        config["group.instance.id"] = instance
    consumer = ck.Consumer(config)
    consumer.subscribe(["orders"], on_lost=lambda _, lost: print("lost", len(lost), file=sys.stderr))
    return consumer


def transform(group: str, protocol: str, name: str, instance: str = "") -> None:
    """Copy the orders to the topic of the group's name. Any error ends the process, which is then restarted."""
    config = {"bootstrap.servers": SERVERS, "transactional.id": name, "transaction.timeout.ms": 15_000}
    producer = ck.Producer(config | {"metadata.recovery.strategy": "none"})  # see lost_connections.py
    producer.init_transactions(60)
    consumer = consumer_of(group, protocol, instance, {"enable.auto.commit": False})
    while not STOP.is_set():
        if (message := consumer.poll(0.2)) is None:
            continue
        producer.begin_transaction()
        offsets = {}
        for m in (message, *consumer.consume(200, 0)):
            if m.error():
                raise ck.KafkaException(m.error())
            producer.produce(group, m.value(), m.key(), m.partition())
            offsets[m.partition()] = ck.TopicPartition("orders", m.partition(), m.offset() + 1)
        producer.send_offsets_to_transaction(list(offsets.values()), consumer.consumer_group_metadata())
        producer.commit_transaction()
        time.sleep(0.2)
    consumer.close()


def mail(instance: str = "") -> None:
    consumer = consumer_of("mail", "consumer", instance, {"auto.commit.interval.ms": 500})
    while not STOP.is_set():
        if (message := consumer.poll(0.2)) is not None:
            print(message.error() or message.value().decode(), file=sys.stderr if message.error() else sys.stdout)
    consumer.close()


def audit() -> None:
    consumer = kafka.KafkaConsumer(
        "orders", bootstrap_servers=SERVERS, group_id="audit", auto_offset_reset="earliest", metadata_max_age_ms=5000
    )
    while not STOP.is_set():
        for messages in consumer.poll(200).values():
            for message in messages:
                print(message.value.decode())
    consumer.close()


async def sdk(group: str) -> None:
    async def handle(message) -> None:
        print(message.value.decode())

    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with corgi.connect(os.environ["CORGI_CLUSTER"]) as mq:
        await mq.run(handle, "orders", group=group, start="earliest", stop=stop)


async def search() -> None:
    options = {"group_id": "search", "auto_offset_reset": "earliest", "metadata_max_age_ms": 5000}
    async with aiokafka.AIOKafkaConsumer("orders", bootstrap_servers=SERVERS, **options) as consumer:
        while not STOP.is_set():
            for messages in (await consumer.getmany(timeout_ms=200)).values():
                for message in messages:
                    print(message.value.decode())


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: STOP.set())
    sys.stdout.reconfigure(line_buffering=True)
    if asyncio.iscoroutine(result := globals()[sys.argv[1]](*sys.argv[2:])):
        asyncio.run(result)
