"""Twelve transactional producers during quick rolling restarts. Prints the client's log around a call that stalls."""

import logging
import logging.handlers
import os
import threading
import time

import confluent_kafka as ck
from rig import Rig, running


def transact(rig: Rig, number: int) -> None:
    log, handler = logging.Logger("client"), logging.handlers.BufferingHandler(10**6)  # noqa: LOG001
    log.addHandler(handler)
    config = {"bootstrap.servers": rig.servers, "logger": log, "debug": "eos,protocol"}
    producer = ck.Producer(config | {"transactional.id": f"t{number}", "transaction.timeout.ms": 15_000})
    consumer = ck.Consumer({"bootstrap.servers": rig.servers, "group.id": f"g{number}", "log_level": 0})
    group = consumer.consumer_group_metadata()
    producer.init_transactions(30)
    try:
        for offset in range(1000):
            producer.poll(0)
            handler.flush()
            producer.begin_transaction()
            producer.produce("orders", b"x", None, number % 4)
            producer.send_offsets_to_transaction([ck.TopicPartition("orders", 0, offset)], group, 12)
            producer.commit_transaction(12)
            time.sleep(0.1)
    except ck.KafkaException as error:
        producer.poll(0)
        lines = [record.getMessage()[:190] for record in handler.buffer]
        print("STALLED", number, error, len(lines), *lines[:30], "...", *lines[-12:], sep="\n", flush=True)


if __name__ == "__main__":
    with running() as cluster:
        cluster.create("orders", 4)
        for number in range(12):
            threading.Thread(target=transact, args=(cluster, number), daemon=True).start()
        time.sleep(2)
        for turn in range(9):
            cluster.restart(turn % 3 + 1)
        time.sleep(13)
    os._exit(0)  # the threads may be blocked in the client
