"""Run the services through restarts, kills and stalls, and print the ledger: `python life.py PATH_OF_GO_PROGRAM`."""

import os
import signal
import sqlite3
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
from rig import running
from services import Change

import corgi


def compare(name: str, seen: list[tuple[str, int]], acknowledged: set[tuple[str, int]]) -> None:
    newest, reordered = {}, 0
    for sku, version in Counter(seen):
        reordered += version < newest.get(sku, -1)
        newest[sku] = version
    lost, repeated = len(acknowledged - set(seen)), len(seen) - len(set(seen))
    print(f"{name}: {len(seen)} seen, {lost} lost, {repeated} repeated, {reordered} reordered")


with running() as rig, corgi.connect_sync() as mq:
    os.environ["LOGS"] = str(rig.folder)

    def start(name: str):
        return rig.spawn(name, sys.executable, str(Path(__file__).with_name("services.py")), name)

    def lines(name: str) -> list[tuple[str, int]]:
        changes = msgspec.json.Decoder(Change).decode_lines((rig.folder / f"{name}.out").read_bytes())
        return [(change.sku, change.version) for change in changes]

    def old_shop(n: int) -> None:
        mq.topics.create(f"shop-{n}", partitions=1)
        mq.publish(f"shop-{n}", b"opened")
        mq.run(lambda _: None, f"shop-{n}", group=f"reader-{n}", until_idle=True)

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(old_shop, range(300)))
    for name in ("changes", "audit", "applied"):
        mq.topics.create(name, partitions=4)
    mq.topics.create("products", kind="table", partitions=3, max_compaction_lag_ms=5000)
    writers = [start("write_sdk"), start("write_confluent"), rig.spawn("write_franz", sys.argv[1], "write")]
    readers = {name: start(name) for name in ("confluent", "batches", "table", "cache", "database")}
    rig.spawn("franz", sys.argv[1], "read")
    rig.spawn("sub", sys.executable, "-m", "corgi", "sub", "changes", "--group", "sub")
    time.sleep(20)
    for n, how in ((1, signal.SIGTERM), (2, signal.SIGKILL)):
        print("node", n, how.name, flush=True)
        rig.restart(n, how=how, down_s=2)
    for name in ("batches", "table", "database"):
        readers[name].kill()
        readers[name] = start(name)
    for process in (rig.nodes[3], readers["table"], writers[0]):
        time.sleep(8)
        print("stall", process.args[-1], flush=True)
        process.send_signal(signal.SIGSTOP)
        time.sleep(12)
        process.send_signal(signal.SIGCONT)
    print("all nodes killed", flush=True)
    rig.restart(1, 2, 3, how=signal.SIGKILL)
    time.sleep(15)
    for writer in writers:
        writer.terminate()
        writer.wait(90)
    time.sleep(45)

    acknowledged = {*lines("write_sdk"), *lines("write_confluent"), *lines("write_franz")}
    print(len(acknowledged), "acknowledged")
    for name in ("confluent", "franz", "batches", "cache", "sub"):
        compare(name, lines(name), acknowledged)
    stored = {name: [one.value for one in mq.topic(name, Change).replay()] for name in ("changes", "applied", "audit")}
    for name in ("changes", "applied"):
        compare(name, [(change.sku, change.version) for change in stored[name]], acknowledged)
    rows = sqlite3.connect(rig.folder / "index.sqlite").execute("SELECT * FROM changes ORDER BY rowid").fetchall()
    compare("database", rows, acknowledged)
    in_transactions = [change for change in stored["changes"] if change.sku.startswith("atomic")]
    print("transactions are whole:", sorted(map(repr, in_transactions)) == sorted(map(repr, stored["audit"])))
    expected = {change.sku.encode(): None if change.deletes else change for change in stored["changes"]}
    products = {message.key: message.value for message in mq.topic("products", Change).replay()}
    print("wrong products:", [sku for sku, change in expected.items() if products.get(sku) != change])
