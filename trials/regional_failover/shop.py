"""A flow, a schedule, a Celery task and a Kafka consumer group, which all write ledgers."""

import os
import signal
import sys
import threading
import time
from collections import Counter
from pathlib import Path

from celery import Celery
from confluent_kafka import Consumer, Producer

import corgi

URL = f"corgi://{os.environ['CORGI_CLUSTER']}"
app = corgi.App("shop")
site = Celery("shop", broker=URL, backend=URL)
stopping = threading.Event()


def note(ledger: str, entry: str) -> None:
    with Path("ledger", ledger).open("a") as file:
        file.write(entry + "\n")


@app.job()
async def charge(order: str) -> str:
    note("charge", order)
    return order


@app.job()
async def fulfil(order: str, job: corgi.Context) -> str:
    await job.step("reserve", note, "reserve", order)
    await job.call("charge", charge, order)
    await job.sleep("pack", "8s")
    await job.step("ship", note, "ship", order)
    return order


@app.job(schedule="*/5 * * * * *")
def tick() -> None:
    note("tick", str(int(time.time())))


@site.task(name="mail")
def mail(order: str) -> str:
    note("mail", order)
    return order


def produce() -> None:
    producer = Producer({"bootstrap.servers": os.environ["KAFKA"], "enable.idempotence": True})
    for _ in range(3000):
        if stopping.wait(0.4):
            break
        order = str(time.time_ns() // 1_000_000)
        producer.produce("events", order, "shop", on_delivery=lambda e, m: e or note("sent-event", m.value().decode()))
        producer.flush(5)
        fulfil.sync.submit(order)
        note("sent-flow", order)
        mail.apply_async((order,), countdown=5)
        note("sent-mail", order)


def consume() -> None:
    settings = {"bootstrap.servers": os.environ["KAFKA"], "group.id": "books", "auto.offset.reset": "earliest"}
    consumer = Consumer(settings)
    consumer.subscribe(["events"])
    while not stopping.is_set():
        if (message := consumer.poll(0.5)) and not message.error():
            note("event", message.value().decode())
    consumer.close()


def audit() -> None:
    pairs = {"reserve": "flow", "charge": "flow", "ship": "flow", "mail": "mail", "event": "event"}
    for ledger, kind in pairs.items():
        sent = Path("ledger", f"sent-{kind}").read_text().split()
        done = Counter(Path("ledger", ledger).read_text().split())
        missing = [order for order in sent if order not in done]
        print(ledger, len(sent), "sent; missing", len(missing), missing[:3], "repeated", done.total() - len(done))
        if kind == "event":
            print("in order:", list(done) == sorted(done))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    {"produce": produce, "consume": consume, "audit": audit}[sys.argv[1]]()
