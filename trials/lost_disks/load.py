"""The load and its audit. Usage: load.py rent|scan|count|label|audit."""

import asyncio
import collections
import itertools
import json
import os
import ssl
import sys
import time
import urllib.request
from pathlib import Path

import rentals
from confluent_kafka import Consumer, Producer
from rentals import note

import corgi

CA = f"{os.environ['FOLDER']}/client-shop/ca.crt"
NAMES = (f"{os.getpid()}-{number}" for number in itertools.count())


def kafka() -> dict[str, str]:
    return {
        "bootstrap.servers": ",".join(f"127.0.0.{n}:{os.environ['KAFKA']}" for n in (1, 2, 3)),
        "security.protocol": "sasl_ssl",
        "ssl.ca.location": CA,
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": "shop",
        "sasl.password": Path("shop.password").read_text().strip(),
    }


def scan() -> None:
    producer = Producer(kafka())
    for name in NAMES:
        producer.produce(
            "scans",
            f"scan-{name}",
            name[-1],
            on_delivery=lambda e, m: note("failed" if e else "sent", m.value().decode()),
        )
        producer.poll(0)
        time.sleep(0.2)


def count() -> None:
    consumer = Consumer(kafka() | {"group.id": "shop.count", "auto.offset.reset": "earliest"})
    consumer.subscribe(["scans"])
    try:
        while True:
            if message := consumer.poll(1):
                print(message.error()) if message.error() else note("got", message.value().decode())
    finally:
        consumer.close()


def label() -> None:
    context = ssl.create_default_context(cafile=CA)

    def post(path: str, body: bytes = b"") -> dict:
        headers = {"Authorization": f"Bearer {Path('shop.token').read_text().strip()}"}
        request = urllib.request.Request(
            f"https://127.0.0.1:{os.environ['HTTP']}/v1/topics/labels/{path}", body, headers
        )
        return json.loads(urllib.request.urlopen(request, context=context, timeout=60).read() or "{}")

    while True:
        try:
            for message in post("receive?group=workers&limit=10&wait=20s&lease=30s")["messages"]:
                post(f"results?receipt={message['receipt']}", note("got", message["value"]).encode())
        except OSError as error:
            print(time.strftime("%X"), error, getattr(error, "read", str)(), flush=True)
            time.sleep(2)


async def rent() -> None:
    async def one(name: str) -> None:
        try:
            job = await mq.submit("labels", f"label-{name}")
            note("sent", f"label-{name}", job.id)
            flow = await rentals.rent.submit(name)
            note("flow", name, flow.id)
            await asyncio.sleep(40)
            note("returned", name, await flow.send("returned", name))
            note("result", name, await flow.result())
        except corgi.CorgiError as error:
            note("error", name, repr(error))

    async with corgi.connect() as mq, asyncio.TaskGroup() as tasks:
        for name in NAMES:
            tasks.create_task(one(name))
            await asyncio.sleep(1.5)


def audit() -> None:
    rows = collections.defaultdict(list)
    for line in Path("ledger").read_text().splitlines():
        kind, name, detail, _, at = line.split("\t")
        rows[kind].append((name, detail, time.time() - float(at)))
    got = collections.Counter(name for name, _, _ in rows["got"])
    print({kind: len(found) for kind, found in rows.items()})
    for title, names in {
        "missing": [name for name, _, age in rows["sent"] if age > 10 and name not in got],
        "repeated": [name for name, times in got.items() if times > 1],
        "not refunded": [name for name, _, age in rows["returned"] if age > 20 and f"{name}/refund" not in got],
        "refused": [name for name, taken, _ in rows["returned"] if taken != "True"],
        "wrong results": [name for name, result, _ in rows["result"] if result != name],
        "errors": list({error[:200] for _, error, _ in rows["error"]}),
    }.items():
        print(title, len(names), names[:6])


if __name__ == "__main__":
    if running := globals()[sys.argv[1]]():
        asyncio.run(running)
