"""The warehouse's Python services. Each prints a line for each message, as the Go services do."""

import asyncio
import itertools
import json
import os
import signal
import sys
import time

import confluent_kafka

import corgi


def record(partition: int, offset: int, key: bytes, value: bytes) -> None:
    os.write(1, f'{time.time():.3f} {partition} {offset} "{key.decode()}" "{value.decode()}"\n'.encode())


async def scan_sdk(mq: corgi.Client, stop: asyncio.Event, topic: str, name: str) -> None:
    for n in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
        key, value = f"{name}-{n % 8}".encode(), str(n).encode()
        try:
            receipt = await mq.publish(topic, value, key=key)
            record(receipt.partition, receipt.offset, key, value)
        except corgi.CorgiError as error:
            print(n, error, file=sys.stderr)
        await asyncio.sleep(0.1)


async def group_rdkafka(_: corgi.Client, stop: asyncio.Event, topic: str, name: str) -> None:
    settings = {"bootstrap.servers": os.environ["KAFKA_SERVERS"], "group.id": name, "auto.offset.reset": "earliest"}
    consumer = confluent_kafka.Consumer(settings)
    consumer.subscribe([topic])
    while not stop.is_set():
        for message in await asyncio.to_thread(consumer.consume, 100, 0.5):
            if message.error():
                print("ERROR", message.error(), file=sys.stderr)
            else:
                record(message.partition(), message.offset(), message.key(), message.value())
    consumer.close()


async def balances(mq: corgi.Client, stop: asyncio.Event, topic: str, name: str) -> None:
    async def add(message: corgi.Delivered[bytes]) -> corgi.Message:
        old = await mq.get("balances", message.key)
        balance = (json.loads(old.value) if old else 0) + int(message.value) + 1
        return corgi.Message(topic="balances", key=message.key, value=json.dumps(balance).encode())

    await mq.run(add, topic, group=name, semantics="exactly_once", stop=stop)


async def main(role: str, topic: str, name: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    roles = {"scan-sdk": scan_sdk, "group-rdkafka": group_rdkafka, "balances": balances}
    async with corgi.connect(os.environ["CORGI_CLUSTER"]) as mq:
        await roles[role](mq, stop, topic, name)


asyncio.run(main(*sys.argv[1:]))
