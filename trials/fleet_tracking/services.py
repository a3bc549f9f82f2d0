"""The fleet's programs. The first argument names one; the environment has the cluster and the login."""

import asyncio
import json
import logging
import os
import select
import signal
import sys

import corgi


def vehicles() -> None:
    from kafka import KafkaProducer

    producer = KafkaProducer(
        bootstrap_servers=os.environ["KAFKA_SERVERS"].split(","),
        security_protocol="SASL_SSL",
        ssl_cafile=os.environ["CORGI_CA_FILE"],
        sasl_mechanism="SCRAM-SHA-512",
        sasl_plain_username=os.environ["CORGI_USER"],
        sasl_plain_password=os.environ["CORGI_PASSWORD"],
        enable_idempotence=True,
    )
    for number in range(1, 5000):
        for key in (f"py-{vehicle}" for vehicle in range(10)):
            sent = producer.send("positions", str(number).encode(), key.encode())
            sent.add_callback(lambda _, line=f"{key} {number}\n": sys.stdout.write(line))
            sent.add_errback(lambda error: print("failed:", repr(error), file=sys.stderr))
        if select.select([sys.stdin], [], [], 0.25)[0]:
            break
    producer.close(60)


async def tracker(mq: corgi.Corgi, stop: asyncio.Event) -> None:
    async def track(message):
        stored = await mq.get("state", message.key)
        count = json.loads(stored.value)["count"] if stored else 0
        state = {"count": count + 1, "last": int(message.value)}
        return [
            corgi.Message(topic="state", key=message.key, value=json.dumps(state).encode()),
            corgi.Message(topic="legs", key=message.key, value=message.value),
        ]

    print(await mq.run(track, "positions", group="tracker", semantics="exactly_once", start="earliest", stop=stop))


async def billing(mq: corgi.Corgi, stop: asyncio.Event) -> None:
    async def charge(message):
        return corgi.Message(topic="charges", key=message.key, value=message.value)

    options = {"semantics": "exactly_once", "sharing": "key", "slices": 4, "start": "earliest"}
    print(await mq.run(charge, "legs", group="billing", stop=stop, **options))


async def dashboard(mq: corgi.Corgi, stop: asyncio.Event) -> None:
    async with mq.subscribe("state", start="earliest") as states:
        async for message in states:
            print(message.key.decode(), json.loads(message.value)["last"])
            if stop.is_set():
                return


async def main(name: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with corgi.connect() as mq:
        await globals()[name](mq, stop)


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(name)s %(message)s")
    vehicles() if sys.argv[1] == "vehicles" else asyncio.run(main(sys.argv[1]))
