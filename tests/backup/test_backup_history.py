"""A backup of five nodes during transactions and a failover, restored onto other numbers of nodes."""

import asyncio
import time
from pathlib import Path

import pytest
from backup_support import RestoredCluster, succeeds

import corgi
from corgi.base.errors import CorgiError
from corgi.lab.history.model import OK, UNKNOWN, History, Partition, Transaction
from corgi.lab.history.verdicts import verify
from corgi.server.backup.stores import FolderStore
from corgi.server.backup.upload import Progress, Upload
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

GROUPS = 2
TOPICS = ("ledger", "wide")  # "wide" has its own replica count, and so its own Paxos groups
PARTITIONS = [Partition(topic, number) for topic in TOPICS for number in range(GROUPS)]


async def transact(mq: corgi.Corgi, name: str, told: list[Transaction]) -> None:
    for number in range(100_000):
        messages = tuple((one, f"{name}/{number}/{one}") for one in PARTITIONS)
        began, at = time.monotonic(), len(told)
        told.append(Transaction(name, messages, began, UNKNOWN, began, began))
        try:
            async with mq.atomic() as tx:
                for partition, value in messages:
                    tx.publish(partition.topic, value, partition=partition.number)
        except CorgiError:
            continue
        told[at] = told[at]._replace(status=OK, ended=time.monotonic())


async def back_up_under_load(cluster: ProcessCluster, store: Path) -> list[Transaction]:
    """Return all transactions. Those that were not acknowledged before the backup began may be missing from it."""

    def kill(_: Progress) -> None:
        if cluster.node(1).pid:
            cluster.kill_at_once(1)

    told: list[Transaction] = []
    async with corgi.connect(cluster.native) as mq:
        await mq.topics.create("ledger", partitions=GROUPS)
        await mq.topics.create("wide", partitions=GROUPS, replicas=5)
        await mq.topics.create("latest", cleanup="compact")
        await mq.topics.create("jobs", queues=True, cleanup="settled", cleanup_groups=["workers"])
        for number in range(20):
            await mq.publish("latest", str(number), key="k")
            await mq.publish("jobs", str(number), key=str(number))
        async with mq.receiver(["jobs"], group="workers", prefetch=20) as receiver:
            for _ in range(20):
                [message] = await receiver.receive(limit=1, timeout=PATIENCE_S)
                if message.value != b"7":
                    await message.ack()
        await mq.publish("jobs", b"later", key="k", delay=3600)
        writers = [asyncio.create_task(transact(mq, f"writer-{n}", told)) for n in range(4)]
        await eventually(lambda: sum(one.status == OK for one in told) >= 40)
        began = time.monotonic()
        await Upload(mq._shell, FolderStore(str(store)), pause_ms=2000, report=kill).run()
        for writer in writers:
            writer.cancel()
        await asyncio.wait(writers)
    return [one if one.ended < began else one._replace(status=UNKNOWN) for one in told]


async def drain(address: str) -> History:
    history = History(dense=False)
    history.final = {partition: {0: []} for partition in PARTITIONS}

    async def resolved() -> bool:
        return not await mq.transactions()

    async with corgi.connect(address) as mq:
        await eventually(resolved, "transactions that were in flight at the cut are still open")
        for topic in TOPICS:
            async for message in mq.replay(topic):
                assert message.value is not None
                history.final[Partition(topic, message.partition)][0].append((message.offset, message.value.decode()))
        assert [message.value async for message in mq.replay("latest")][-1] == b"19"
        assert (await mq.timers.list()).total == 1
        async with mq.receiver(["jobs"], group="workers", prefetch=20) as receiver:
            assert [message.value for message in await receiver.receive(limit=20, timeout=PATIENCE_S)] == [b"7"]
        async with mq.atomic() as tx:
            for topic in TOPICS:
                tx.publish(topic, b"new")
    return history


@pytest.mark.extended
def test_a_restored_cluster_passes_the_history_checker(tmp_path: Path) -> None:
    store = tmp_path / "store"
    with ProcessCluster(tmp_path / "old", nodes=5, replicas=3, groups=GROUPS) as old:
        told = asyncio.run(back_up_under_load(old, store))
    assert succeeds("verify", store)["ok"]
    with RestoredCluster(tmp_path / "new", store, nodes=3, groups=GROUPS) as new:
        history = asyncio.run(drain(new.native))
    history.transactions = told
    verdicts = verify(history)
    assert [verdict for verdict in verdicts if not verdict.good] == []
    assert {"torn-transaction", "duplicate"} <= {verdict.name for verdict in verdicts if verdict.status == "clean"}
