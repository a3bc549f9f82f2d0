"""The auction's processes. The argument names one. Each prints the bids that it has sent or seen."""

import asyncio
import itertools
import os
import sys
import time

import msgspec

import corgi

SERVERS = os.environ["KAFKA_SERVERS"].split(",")


class Bid(msgspec.Struct):
    bidder: str
    number: int


def bids(bidder: str):
    return ((f"lot-{n % 7}".encode(), msgspec.json.encode(Bid(bidder, n)), n) for n in itertools.count())


def note(value: bytes) -> None:
    print(*msgspec.json.decode(value).values())


async def aiokafka(_mq) -> None:
    from aiokafka import AIOKafkaProducer, errors

    async with AIOKafkaProducer(bootstrap_servers=SERVERS) as producer:
        for lot, bid, _ in bids("aiokafka"):
            try:
                await producer.send_and_wait("bids", bid, lot)
                note(bid)
            except errors.KafkaError as error:
                print(repr(error), file=sys.stderr)
            await asyncio.sleep(0.6)


async def python(_mq) -> None:
    from kafka import KafkaProducer

    producer = KafkaProducer(bootstrap_servers=SERVERS)
    for lot, bid, _ in bids("python"):
        producer.send("bids", bid, lot).add_callback(lambda _, bid=bid: note(bid))
        time.sleep(0.6)  # noqa: ASYNC251


async def sdk(mq) -> None:
    """Bid in a different way each time. A transaction also stores a deposit."""
    for lot, bid, number in bids("sdk"):
        try:
            match number % 4:
                case 0:
                    await mq.topic("bids", Bid).publish(Bid("sdk", number), key=lot)
                case 1:
                    await mq.publish("bids", bid, key=lot, dedup_id=str(number))
                case 2:
                    await mq.publish_many("bids", [(lot, bid)])
                case 3:
                    async with mq.atomic() as tx:
                        tx.publish("bids", bid, key=lot)
                        tx.publish("deposits", bid, key=str(number))
            note(bid)
        except corgi.CorgiError as error:
            print(repr(error), file=sys.stderr)
        await asyncio.sleep(0.3)


async def auctioneer(mq) -> None:
    async def accept(message, tx) -> None:
        standing = await mq.get("standings", message.key)
        tx.publish("standings", b"%d" % (int(standing.value if standing else 0) + 1), key=message.key)
        tx.publish("accepted", msgspec.json.encode(message.value), key=message.key)

    await mq.topic("bids", Bid).run(accept, group="auctioneer", semantics="exactly_once")


async def screen(mq) -> None:
    async for message in mq.subscribe("accepted", start="earliest"):
        note(message.value)


async def audit(mq) -> None:
    async for message in mq.subscribe("accepted", group="audit"):
        async with message:
            note(message.value)


async def mailer(_mq) -> None:
    from kafka import KafkaConsumer

    for record in KafkaConsumer("bids", bootstrap_servers=SERVERS, group_id="mailer", auto_offset_reset="earliest"):
        note(record.value)


async def main() -> None:
    async with corgi.connect() as mq:
        await globals()[sys.argv[1]](mq)


asyncio.run(main())
