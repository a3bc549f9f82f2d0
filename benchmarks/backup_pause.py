"""How long backups pause writes, during transactions and a failover.

    python benchmarks/backup_pause.py [--backups 20]

Three local nodes commit two-phase transactions while backups run, and one node is killed during the middle backup.
The leaders report their pauses. The slowest transaction during the other backups is compared with the slowest one in
an equally long interval without a backup. Exits with 1 if a pause exceeds 100 ms.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import tempfile
import time
from pathlib import Path

import corgi
from corgi.backup.stores import FolderStore
from corgi.backup.upload import Progress, Upload
from corgi.base.errors import CorgiError
from corgi.server.local import LocalCluster, LocalOptions

WRITERS = 4
TARGET_MS = 100


async def transact(mq: corgi.Corgi, latencies: list[float]) -> None:
    while True:
        began = time.monotonic()
        with contextlib.suppress(CorgiError):
            async with mq.atomic() as tx:
                for account in range(4):
                    tx.publish("ledger", bytes(1024), key=f"{began}/{account}")
        latencies.append(time.monotonic() - began)


async def measure(cluster: LocalCluster, store: Path, backups: int) -> dict[str, float]:
    def kill(_: Progress) -> None:
        if cluster.node(1).pid:
            cluster.kill(1)

    latencies: list[float] = []
    pauses, during, between = [], [], []
    async with corgi.connect(cluster.native) as mq, corgi.connect(cluster.native) as operator:
        await mq.topics.create("ledger", partitions=8)
        writers = [asyncio.create_task(transact(mq, latencies)) for _ in range(WRITERS)]
        await asyncio.sleep(1)
        for number in range(backups):
            failover = number == backups // 2
            latencies.clear()
            began = time.monotonic()
            upload = Upload(operator._shell, FolderStore(str(store)), report=kill if failover else lambda _: None)
            await upload.run()
            pauses.append(upload.progress.paused_ms)
            if failover:
                await asyncio.sleep(3)
                continue
            during.append(max(latencies, default=0.0))
            latencies.clear()
            await asyncio.sleep(time.monotonic() - began)
            between.append(max(latencies, default=0.0))
        for writer in writers:
            writer.cancel()
        await asyncio.wait(writers)
    return {
        "pause_median_ms": round(sorted(pauses)[len(pauses) // 2], 1),
        "pause_max_ms": round(max(pauses), 1),
        "slowest_transaction_during_ms": round(max(during) * 1000, 1),
        "slowest_transaction_between_ms": round(max(between) * 1000, 1),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--backups", type=int, default=20)
    backups = max(2, parser.parse_args().backups)
    with tempfile.TemporaryDirectory() as folder, LocalCluster(LocalOptions(Path(folder, "cluster"))) as cluster:
        result = asyncio.run(measure(cluster, Path(folder, "store"), backups))
    print(json.dumps(result))
    return int(result["pause_max_ms"] > TARGET_MS)


if __name__ == "__main__":
    raise SystemExit(main())
