"""An ordinary life of the shop, with a ledger of lost, repeated and reordered events."""

import signal
import sys
import threading
import time
from pathlib import Path

import confluent_kafka as ck
from confluent_kafka.admin import NewPartitions
from rig import JAVA, Rig, running

TOPICS = ("orders", "invoices", "parcels", "refunds")
SERVICES = {
    "web": "web",
    "app": "app",
    "till": "till",
    "invoices-1": "transform invoices classic i1 one",
    "invoices-2": "transform invoices classic i2 two",
    "parcels-1": "transform parcels consumer p1 one",
    "parcels-2": "transform parcels consumer p2",
    "refunds-1": "r1 one",
    "refunds-2": "r2",
    "mail-1": "mail one",
    "mail-2": "sdk mail",
    "search-1": "search",
    "audit-1": "audit",
}


class Shop:
    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.began = time.monotonic()
        self.processes = {}
        self.lock = threading.RLock()

    def note(self, *words) -> None:
        print(f"{time.monotonic() - self.began:5.1f}", *words, flush=True)

    def start(self, name: str) -> None:
        command = (sys.executable, str(Path(__file__).with_name("services.py")), *SERVICES[name].split())
        if name.startswith("refunds"):
            command = (*JAVA, str(Path(__file__).with_name("Transform.java")), *SERVICES[name].split())
        with self.lock:
            self.processes[name] = self.rig.spawn(name.split("-", maxsplit=1)[0], *command)

    def stop(self, name: str, how: signal.Signals = signal.SIGTERM) -> None:
        with self.lock:
            process = self.processes.pop(name)
        process.send_signal(how)
        self.note("stopped", name, process.wait(60))

    def supervise(self) -> None:
        for _ in range(600):
            time.sleep(1)
            with self.lock:
                for name, process in list(self.processes.items()):
                    if process.poll() is not None and not self.rig.closed:
                        self.note("CRASHED", name)
                        self.start(name)

    def printed(self, name: str) -> list[str]:
        return (self.rig.folder / f"{name}.out").read_text().split()

    def stored(self, topic: str, partitions: int) -> list[str]:
        consumer = ck.Consumer({"bootstrap.servers": self.rig.servers, "group.id": "x", "enable.partition.eof": True})
        consumer.assign([ck.TopicPartition(topic, p, 0) for p in range(partitions)])
        values, ended = [], set()
        while len(ended) < partitions and (message := consumer.poll(20)) is not None:
            if message.error():
                ended.add(message.partition())
            else:
                values.append((message.partition(), message.value().decode()))
        consumer.close()
        last, reordered = {}, 0
        for partition, value in values:
            key, number = value.split(":")
            reordered += int(number) < last.get((partition, key), 0)
            last[partition, key] = int(number)
        self.note(topic, "reordered within a partition:", reordered)
        return [value for _, value in values]


def stall(processes: list, seconds: float) -> None:
    for how, pause_s in ((signal.SIGSTOP, seconds), (signal.SIGCONT, 3)):
        for process in processes:
            process.send_signal(how)
        time.sleep(pause_s)


def live(shop: Shop) -> None:
    rig = shop.rig
    for topic in TOPICS:
        rig.create(topic, 4 if topic == "orders" else 8)
    for name in SERVICES:
        shop.start(name)
    threading.Thread(target=shop.supervise, daemon=True).start()
    time.sleep(10)
    for node in rig.nodes:
        shop.note("restart node", node)
        rig.restart(node)
    for name in list(SERVICES)[3:]:
        shop.stop(name)
        shop.start(name)
    for node in rig.nodes:
        shop.note("kill node", node)
        rig.restart(node, signal.SIGKILL, 2)
    for name in ("invoices-1", "parcels-1", "parcels-2"):
        shop.stop(name, signal.SIGKILL)
        shop.start(name)
    if "--stalls" in sys.argv:
        for node in rig.nodes.values():
            shop.note("stall a node")
            stall([node], 7)
        shop.note("stall consumers beyond their sessions")
        stall([shop.processes[name] for name in ("invoices-2", "parcels-2", "refunds-2", "mail-1")], 50)
        shop.note("stall a majority")
        stall([rig.nodes[1], rig.nodes[2]], 12)
    shop.note("add partitions")
    rig.admin.create_partitions([NewPartitions("orders", 8)])["orders"].result()
    time.sleep(8)
    for name in ("invoices-2", "parcels-2", "refunds-2", "mail-2"):
        shop.stop(name)
    time.sleep(5)
    for name in ("web", "app", "till"):
        shop.stop(name)
    time.sleep(50)  # a dead member stays for its session timeout if its coordinator has changed
    sent = {value for name in ("web", "app", "till") for value in shop.printed(name)}
    ledgers = {topic: shop.stored(topic, 8) for topic in TOPICS}
    for name, seen in (ledgers | {name: shop.printed(name) for name in ("mail", "search", "audit")}).items():
        shop.note(name, "sent", len(sent), "lost", len(sent - set(seen)), "repeated", len(seen) - len(set(seen)))
    shop.note(rig.corgi("status"), rig.corgi("group", "list"))
    with shop.lock:
        shop.processes.clear()


if __name__ == "__main__":
    with running() as cluster:
        live(Shop(cluster))
