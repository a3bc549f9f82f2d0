"""The catalogue's services: `python services.py NAME`. Each prints the changes that it has stored or handled."""

import asyncio
import itertools
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka
import msgspec
import sqlalchemy as sa

import corgi
from corgi.contrib.sqlalchemy import Database

stop = threading.Event()
KAFKA = {"bootstrap.servers": os.environ.get("KAFKA_SERVERS", "")}


class Change(msgspec.Struct):
    sku: str
    version: int

    @property
    def deletes(self) -> bool:
        return self.version % 5 == 0


def record(change: Change) -> None:
    os.write(1, msgspec.json.encode(change) + b"\n")


def changes_of(source: str):
    for n in itertools.count():
        if stop.wait(0.25):
            return
        yield Change(f"{source}-{n % 8}", n)


def write_sdk() -> None:
    def write(how: str) -> None:
        for change in changes_of(how):
            try:
                if how == "plain":
                    topic.publish(change, key=change.sku)
                elif how == "nowait":
                    topic.publish_nowait(change, key=change.sku).result()
                elif how == "many":
                    topic.publish_many([(change.sku, change)])
                else:
                    with mq.atomic() as tx:
                        for name in ("changes", "audit"):
                            tx.publish(name, msgspec.json.encode(change), key=change.sku)
                record(change)
            except corgi.CorgiError as error:
                print(change, error.code, error.in_doubt, error, file=sys.stderr)

    with corgi.connect_sync() as mq, ThreadPoolExecutor(4) as pool:
        topic = mq.topic("changes", Change)
        list(pool.map(write, ("plain", "nowait", "many", "atomic")))


def write_confluent() -> None:
    producer = confluent_kafka.Producer(KAFKA)
    for change in changes_of("confluent"):
        value = msgspec.json.encode(change)
        producer.produce("changes", value, change.sku, on_delivery=lambda error, _, one=change: error or record(one))
        producer.poll(0)
    producer.flush(30)


def confluent() -> None:
    consumer = confluent_kafka.Consumer(KAFKA | {"group.id": "confluent", "auto.offset.reset": "earliest"})
    consumer.subscribe(["changes"])
    while not stop.is_set():
        if (message := consumer.poll(0.5)) and not message.error():
            os.write(1, message.value() + b"\n")


def batches() -> None:
    def index(messages: list[corgi.Delivered[bytes]]) -> None:
        os.write(1, b"".join(message.value + b"\n" for message in messages))

    with corgi.connect_sync() as mq:
        mq.run_batches(index, "changes", group="batches", stop=stop)


def table() -> None:
    def apply(message: corgi.Delivered[Change]) -> list[corgi.Message]:
        value = None if message.value.deletes else message.value
        return [products.result(value, key=message.key), applied.result(message.value, key=message.key)]

    with corgi.connect_sync() as mq:
        products, applied = mq.topic("products", Change), mq.topic("applied", Change)
        mq.topic("changes", Change).run(apply, group="table", semantics="exactly_once", stop=stop)


def cache() -> None:
    """Subscribe again every 40 changes, from the offsets seen so far."""
    with corgi.connect_sync() as mq:
        offsets = mq.topics.offsets("changes", "earliest")
        while True:
            with mq.topic("changes", Change).subscribe(start=dict(offsets)) as changes:
                for message in itertools.islice(changes, 40):
                    offsets[message.partition] = message.offset + 1
                    record(message.value)


def database() -> None:
    engine = sa.create_engine(f"sqlite:///{os.environ['LOGS']}/index.sqlite")
    with engine.begin() as connection:
        connection.execute(sa.text("CREATE TABLE IF NOT EXISTS changes (sku TEXT, version INTEGER)"))

    def insert(connection: sa.Connection, messages: list[corgi.Delivered[Change]]) -> None:
        rows = [msgspec.structs.asdict(message.value) for message in messages]
        connection.execute(sa.text("INSERT INTO changes VALUES (:sku, :version)"), rows)

    async def main() -> None:
        async with corgi.connect() as mq:
            await Database(engine).run(mq, insert, mq.topic("changes", Change), group="database")

    asyncio.run(main())


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    globals()[sys.argv[1]]()
