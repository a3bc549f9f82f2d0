"""Stock movements through deploys, restarts, kills and added partitions, and then the ledger."""

import asyncio
import collections
import itertools
import signal
import subprocess
import sys
import time
from pathlib import Path

from rig import Rig, running

import corgi

SCANNERS = ("scan-sarama", "scan-kafkago", "scan-sdk")
GROUPS = ("group-sarama", "group-kafkago", "group-rdkafka")
BEGAN = time.time()


def service(rig: Rig, role: str, topic: str = "movements") -> subprocess.Popen:
    python = (sys.executable, str(Path(__file__).with_name("services.py")))
    program = (sys.argv[1],) if role.endswith(("sarama", "kafkago")) else python
    return rig.spawn(f"{role}-{topic}", *program, role, topic, f"{role}-{topic}")


def printed(rig: Rig, name: str) -> list[tuple[float, int, str, str]]:
    rows = (line.split(" ", 4) for line in (rig.folder / f"{name}.out").read_text().splitlines())
    return [(float(at), int(partition), key.strip('"'), value.strip('"')) for at, partition, _, key, value in rows]


def step(name: str, seconds: float = 6) -> None:
    print(f"{time.time() - BEGAN:4.0f} s, {time.strftime('%X')}: {name}", flush=True)
    time.sleep(seconds)


async def pile_up_names(rig: Rig) -> None:
    """Leave the topics, consumer groups and transactional IDs of 500 closed depots."""
    async with corgi.connect(rig.cluster) as mq:
        for n in range(500):
            await mq.topics.create(f"depot-{n}", partitions=2)
            async with mq.atomic(f"closing-{n}") as tx:
                tx.checkpoint(f"depot-{n}", f"depot-{n}", 0, 0)


async def ledger(rig: Rig) -> None:
    async with corgi.connect(rig.cluster) as mq:
        stored = [(m.key.decode(), m.value.decode()) async for m in mq.replay("movements")]
        totals: collections.Counter[str] = collections.Counter()
        for key, value in stored:
            totals[key] += int(value) + 1
        wrong = [key for key in totals if int((await mq.get("balances", key)).value) != totals[key]]
    print(f"stored {len(stored)}, repeated {len(stored) - len(set(stored))}, wrong balances {wrong}")
    for role in SCANNERS + GROUPS:
        rows = printed(rig, f"{role}-movements")
        seen = [(key, value) for _, _, key, value in rows]
        lost = set(seen) - set(stored) if role in SCANNERS else set(stored) - set(seen)
        first = list(dict.fromkeys((partition, key, int(value)) for _, partition, key, value in rows))
        first.sort(key=lambda row: row[:2])
        reordered = sum(a[:2] == b[:2] and a[2] > b[2] for a, b in itertools.pairwise(first))
        pauses = [(round(a[0] - BEGAN), round(b[0] - a[0])) for a, b in itertools.pairwise(rows) if b[0] - a[0] > 3]
        print(
            f"{role}: lost {len(lost)}, repeated {len(seen) - len(set(seen))}, reordered {reordered}, pauses {pauses}"
        )
    for role in GROUPS:
        table = {key: value for _, _, key, value in printed(rig, f"{role}-balances") if "\\x00" not in key}
        print(f"{role}: wrong balances", {key for key in {*totals, *table} if table.get(key) != str(totals[key])})


with running() as rig:
    rig.corgi("topic", "create", "movements", "--partitions=4")
    rig.corgi("topic", "create", "balances", "--partitions=3", "--kind=table", "--config=max_compaction_lag_ms=5000")
    asyncio.run(pile_up_names(rig))
    scanners = [service(rig, role) for role in SCANNERS]
    members = {role: [service(rig, role), service(rig, role)] for role in (*GROUPS, "balances")}
    for role in GROUPS:
        service(rig, role, "balances")
    step("started", 15)
    for n in (1, 2, 3):
        step(f"restart node {n}", 0)
        rig.restart(n)
        time.sleep(6)
    step("add partitions", 0)
    rig.corgi("topic", "alter", "movements", "--partitions=6")
    for n in (1, 2, 3):
        step(f"kill node {n}", 0)
        rig.restart(n, how=signal.SIGKILL, down_s=8)
        time.sleep(4)
    for n in (1, 2, 3):
        rig.nodes[n].send_signal(signal.SIGSTOP)
        step(f"stall node {n}", 12)
        rig.nodes[n].send_signal(signal.SIGCONT)
        time.sleep(6)
    step("deploy one member of each group", 0)
    for role, pair in members.items():
        pair[0].terminate()
        pair[0] = service(rig, role)
    time.sleep(15)
    step("kill all nodes", 0)
    rig.restart(1, 2, 3, how=signal.SIGKILL, down_s=3)
    step("running", 15)
    for pair in members.values():
        pair[1].kill()
    step("killed one member of each group", 10)
    for scanner in scanners:
        scanner.terminate()
    step("draining", 55)
    asyncio.run(ledger(rig))
    print(rig.corgi("status"))
