"""The pipeline through scaling, restarts, a kill and a stall, with a ledger of every reading."""

import asyncio
import collections
import json
import signal
import sys
import time
from pathlib import Path

from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic
from rig import Rig, running

import corgi

STAGES = str(Path(__file__).with_name("stages.py"))
AGGREGATE = "aggregate_aio" if "--aiokafka" in sys.argv else "aggregate"
STALL_S = 70 if "--long-stall" in sys.argv else 20


def wait(futures: dict) -> None:
    for future in futures.values():
        future.result()


def pile_up_names(admin: AdminClient) -> None:
    wait(admin.create_topics([NewTopic(f"export-{n}", 2, config={"retention.ms": "5000"}) for n in range(300)]))
    for n in range(300):
        offsets = [TopicPartition("readings", 0, 0), TopicPartition(f"export-{n}", 0, 0)]
        wait(admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions(f"report-{n}", offsets)]))


async def audit(rig: Rig) -> None:
    acknowledged = set()
    for name in ("confluent", "aio"):
        for line in (rig.folder / f"{name}.out").read_text().splitlines():
            meter, *numbers = line.split()
            acknowledged.add((meter, *map(int, numbers)))
    async with corgi.connect(rig.cluster) as mq:
        for _ in range(30):
            bills = [message async for message in mq.replay("bills")]
            billed = [(bill.key.decode(), *reading) for bill in bills for reading in json.loads(bill.value)]
            if acknowledged <= set(billed):
                break
            await asyncio.sleep(2)
        offsets = collections.defaultdict(list)
        for meter, _, partition, offset in billed:
            offsets[meter, partition].append(offset)
        newest = {bill.key: bill.value for bill in bills}
        wrong = [key for key, value in newest.items() if (await mq.get("state", key)).value != value]
        print("acknowledged", len(acknowledged), "billed", len(billed), "lost", len(acknowledged - set(billed)))
        print("repeated by the pipeline", len(billed) - len(set(billed)))
        print("repeated by producers", len(set(billed)) - len({reading[:2] for reading in billed}))
        print("reordered", sum(seen != sorted(seen) for seen in offsets.values()), "wrong states", len(wrong))
        print("messages in state", len([message async for message in mq.replay("state")]), "of", len(bills))


def main(rig: Rig) -> None:
    stages = {}

    def start(stage: str, name: str) -> None:
        stages[name] = stage, rig.spawn(name, STAGES, stage, name)

    def stop(name: str, how: signal.Signals = signal.SIGTERM) -> None:
        _, process = stages.pop(name)
        process.send_signal(how)
        process.wait(90)

    def step(text: str) -> None:
        time.sleep(4)
        print(time.strftime("%X"), text, flush=True)
        for name, (stage, process) in list(stages.items()):
            if process.poll() is not None:
                print("  restarting", name)
                start(stage, name)

    admin = AdminClient({"bootstrap.servers": rig.servers})
    short = {"retention.ms": str((STALL_S + 70) * 1000)}
    topics = [NewTopic("readings", 4, config=short), NewTopic("usage", 3, config=short), NewTopic("bills", 3)]
    wait(admin.create_topics([*topics, NewTopic("state", 3, config={"cleanup.policy": "compact"})]))
    for stage, name in [("confluent", "confluent"), ("aio", "aio"), (AGGREGATE, "agg1"), ("bill", "bill1")]:
        start(stage, name)
    step("300 topics and 300 consumer groups")
    pile_up_names(admin)
    step("scale up, and add partitions")
    if AGGREGATE == "aggregate":  # aiokafka sends no member with its offsets, so a rebalance cannot fence it
        start(AGGREGATE, "agg2")
    start("bill", "bill2")
    wait(admin.create_partitions([NewPartitions("readings", 6), NewPartitions("usage", 5)]))
    for number in rig.nodes:
        step(f"restart node {number}")
        rig.restart(number)
    step("kill node 1 and a biller")
    stop("bill2", signal.SIGKILL)
    rig.restart(1, signal.SIGKILL, down_s=5)
    step("stall node 2")
    rig.stall(2, STALL_S)
    step("scale down")
    stop("agg2" if "agg2" in stages else "agg1")
    if "agg1" not in stages:
        start(AGGREGATE, "agg1")
    step("stop the producers")
    stop("confluent")
    stop("aio")
    step("audit")
    asyncio.run(audit(rig))
    print(rig.corgi("status"), rig.corgi("group", "describe", "billing"))
    print(rig.kafka_groups("--describe", "--group", "aggregators", "--group", "billing"))


if __name__ == "__main__":
    with running() as cluster:
        main(cluster)
