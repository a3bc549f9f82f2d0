"""One of six small programs for release 0.8.0, each with a ledger.

Usage: load.py PART CLUSTER_FOLDER KAFKA_SERVERS GATEWAY_URL. It ends after an hour.
"""

import asyncio
import json
import signal
import ssl
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import confluent_kafka

import corgi

PART, FOLDER, KAFKA, GATEWAY = sys.argv[1:]
CA = f"{FOLDER}/client-billing/ca.crt"
KAFKA_SETTINGS = {
    "bootstrap.servers": KAFKA,
    "security.protocol": "sasl_ssl",
    "ssl.ca.location": CA,
    "sasl.mechanism": "SCRAM-SHA-256",
    "sasl.username": "billing",
    "sasl.password": Path("billing.password").read_text().strip(),
    "error_cb": lambda error: record("error", str(error)),
}


def record(what: str, value: object) -> None:
    with open(f"{PART}.ledger", "a") as ledger:
        print(json.dumps([time.time(), what, value]), file=ledger)


def numbers() -> Iterator[int]:
    first = int(time.time()) * 100
    return iter(range(first, first + 36000))


def kafka_send() -> None:
    def delivered(error: object, message: confluent_kafka.Message) -> None:
        record("error", str(error)) if error else record("sent", int(message.value()))

    producer = confluent_kafka.Producer(KAFKA_SETTINGS | {"enable.idempotence": True})
    for number in numbers():
        producer.produce("invoices", str(number), str(number % 5), on_delivery=delivered)
        time.sleep(0.1)
        producer.poll(0)


def kafka_read() -> None:
    consumer = confluent_kafka.Consumer(KAFKA_SETTINGS | {"group.id": "billing.kafka", "auto.offset.reset": "earliest"})
    consumer.subscribe(["invoices"])
    try:
        while True:
            if (message := consumer.poll(1)) is not None:
                record("error", str(message.error())) if message.error() else record("read", int(message.value()))
    finally:
        consumer.close()


def post(path: str, body: object, key: str | None = None) -> dict:
    headers = {
        "Authorization": "Bearer " + Path("billing.token").read_text().strip(),
        "Content-Type": "application/json",
    }
    if key:
        headers["Idempotency-Key"] = key
    request = urllib.request.Request(f"{GATEWAY}/v1/topics/orders/{path}", json.dumps(body).encode(), headers)
    while True:
        try:
            with urllib.request.urlopen(request, timeout=40, context=ssl.create_default_context(cafile=CA)) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            record("error", error.read().decode())
            if error.code < 500 and not key:
                time.sleep(1)
                return {}
        except OSError as error:
            record("error", str(error))
        time.sleep(1)


def http_send() -> None:
    for number in numbers():
        post(f"messages?key={number % 5}", number, str(number))
        record("sent", number)
        time.sleep(0.3)


def http_read() -> None:
    while True:
        messages = post("receive?group=billing.http&limit=10&wait=5s&lease=10s", {}).get("messages", [])
        for message in messages:
            record("read", int(message["value"]))
        if messages:
            post("settle", {"ack": [message["receipt"] for message in messages]})


async def job_send() -> None:
    async with corgi.connect(profile=f"{FOLDER}/client-billing") as mq:
        for number in numbers():
            try:
                job = await mq.submit("jobs", b"%d" % number, key=str(number % 5))
                record("sent", number)
                if number % 10 == 0:
                    await mq.submit("jobs", b"%d" % -number, delay="45s")
                    record("sent", -number)
                if await job.result(timeout="30s") != b"%d" % number:
                    record("error", f"wrong result of {number}")
            except (corgi.CorgiError, TimeoutError) as error:
                record("error", repr(error))
            await asyncio.sleep(0.2)


async def job_read() -> None:
    async def handle(message: corgi.Delivered[bytes]) -> bytes:
        record("read", int(message.value))
        return message.value

    async with corgi.connect(profile=f"{FOLDER}/client-billing") as mq:
        await mq.run(handle, "jobs", group="workers", results=True)


signal.alarm(3600)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
if coroutine := globals()[PART]():
    asyncio.run(coroutine)
