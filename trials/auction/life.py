"""An auction through a restart, kills and stalls, and its ledger. The argument is the kind of the topic of bids."""

import asyncio
import json
import os
import signal
import sys
import time
from collections import Counter
from pathlib import Path

from rig import Rig, running

import corgi

HERE = Path(__file__).parent
BIDDERS = ("aiokafka", "python", "sdk", "kafkajs")


async def create(rig: Rig) -> None:
    async with corgi.connect(rig.cluster) as mq:
        await mq.topics.create("bids", kind=sys.argv[1], partitions=3)
        await mq.topics.create("standings", kind="table", partitions=2)
        for name in ("accepted", "deposits", "tallies"):
            await mq.topics.create(name, partitions=3)


def printed(rig: Rig, name: str) -> list[tuple[str, int]]:
    lines = (rig.folder / f"{name}.out").read_text().splitlines()
    return [(bidder, int(number)) for bidder, number in map(str.split, lines)]


def compare(name: str, seen: list[tuple[str, int]], due: list[tuple[str, int]]) -> None:
    last, reordered = {}, 0
    for bidder, number in dict.fromkeys(seen):
        reordered += last.get((bidder, number % 7), -1) > number
        last[bidder, number % 7] = number
    repeated = Counter(bidder for bidder, _ in (Counter(seen) - Counter(due) - Counter(set(seen) - set(due))))
    print(
        f"{name}: {len(seen)} seen, {len(set(due) - set(seen))} lost, {reordered} reordered, repeated {dict(repeated)}"
    )


async def catch_up() -> None:
    async with asyncio.timeout(180), corgi.connect() as mq:
        while (await mq.groups.describe("auctioneer")).lag:  # noqa: ASYNC110
            await asyncio.sleep(2)


async def ledger(rig: Rig) -> None:
    async with corgi.connect(rig.cluster) as mq:

        async def stored(topic: str) -> list[tuple[str, int]]:
            return [tuple(json.loads(message.value).values()) async for message in mq.replay(topic)]

        bids = await stored("bids")
        compare("bids", bids, [bid for name in BIDDERS for bid in printed(rig, name)])
        compare("accepted", await stored("accepted"), bids)
        for name in ("screen", "audit", "mailer"):
            compare(name, printed(rig, name), bids)
        due = {bid for bid in bids if bid[0] == "sdk" and bid[1] % 4 == 3}
        print("half transactions:", due ^ set(await stored("deposits")), Counter(bidder for bidder, _ in bids))
        for topic in ("standings", "tallies"):
            newest = {message.key: int(message.value) async for message in mq.replay(topic)}
            print(f"{topic}: {sum(newest.values())} of {len(bids)}")


with running() as rig:
    os.environ["PYTHONUNBUFFERED"] = "1"
    asyncio.run(create(rig))

    def start(name: str):
        return rig.spawn(name, f"{HERE}/services.py", name)

    bidders = [*map(start, BIDDERS[:3]), rig.spawn("kafkajs", f"{HERE}/bidder.js", program="node")]
    first, second, *_ = map(start, ("auctioneer", "auctioneer", "screen", "audit", "mailer"))
    rig.spawn("tally", "-XX:TieredStopAtLevel=1", f"{HERE}/Tally.java", f"{rig.folder}/state", program="java")
    time.sleep(25)
    rig.restart(1)
    first.kill()
    start("auctioneer")
    rig.restart(2, signal.SIGKILL, 4)
    second.send_signal(signal.SIGSTOP)
    rig.stall(3, 14)
    second.send_signal(signal.SIGCONT)
    time.sleep(8)
    rig.restart(1, signal.SIGKILL, 2)
    time.sleep(10)
    for process in bidders:
        process.kill()
    asyncio.run(catch_up())
    time.sleep(10)
    asyncio.run(ledger(rig))
