"""Transactional producers lose all their connections for a moment. Prints the seconds of their next transaction."""

import os
import threading
import time

import confluent_kafka as ck
from rig import Rig, running

SETTINGS = {
    "default": {},
    "dense": {"enable.sparse.connections": False},
    "no-rebootstrap": {"metadata.recovery.strategy": "none"},
}
PRODUCERS = 4  # for each setting


def transact(rig: Rig, name: str, settings: dict, stopping: threading.Barrier, results: dict) -> None:
    config = {"bootstrap.servers": rig.servers, "log_level": 0}
    producer = ck.Producer(config | settings | {"transactional.id": name})
    consumer = ck.Consumer(config | {"group.id": name})
    producer.init_transactions(60)
    for turn in range(2):
        began = time.monotonic()
        results[name] = "HANGS"
        producer.begin_transaction()
        producer.produce("orders", b"x")
        producer.send_offsets_to_transaction([ck.TopicPartition("orders", 0, turn)], consumer.consumer_group_metadata())
        producer.commit_transaction()
        results[name] = round(time.monotonic() - began, 1)
        if turn == 0:
            stopping.wait()  # before the nodes stop
            stopping.wait()  # and afterwards


if __name__ == "__main__":
    with running() as cluster:
        cluster.create("orders")
        barrier, seconds = threading.Barrier(len(SETTINGS) * PRODUCERS + 1, timeout=90), {}
        for label, chosen in SETTINGS.items():
            for number in range(PRODUCERS):
                arguments = (cluster, f"{label}-{number}", chosen, barrier, seconds)
                threading.Thread(target=transact, args=arguments, daemon=True).start()
        barrier.wait()
        for node in cluster.nodes.values():
            node.terminate()
        for number, node in list(cluster.nodes.items()):
            node.wait()
            cluster.start(number)
        barrier.wait()
        time.sleep(45)
        print(seconds, flush=True)
    os._exit(0)  # the threads may be blocked in the client
