"""A worker in a Kafka share group, with one librdkafka consumer for each slot: ``python -m contract_share``."""

import functools
import os
import threading
import time
from contextlib import suppress

from confluent_kafka import KafkaException, Producer, ShareConsumer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource
from contract_task import QUEUE, perform, work_in_threads
from contract_terms import ATTEMPTS, LONG_S, POLL_S, QUICK

ERRORS = KafkaException
CLUSTER = {"bootstrap.servers": os.environ["CONTRACT_KAFKA"]}
_PRODUCER = {
    "enable.idempotence": True,
    "message.timeout.ms": 1_000 * (LONG_S if QUICK else 5),
    "allow.auto.create.topics": False,  # in a new cluster, its refresh of the metadata would create a plain topic
}
_producer = functools.cache(lambda: Producer(CLUSTER | _PRODUCER))


def send(queue: str, name: str, key: str | None = None, priority: int = 0, expires_s: int | None = None) -> None:
    headers, errors = {"corgi-priority": str(priority)}, []
    if expires_s is not None:
        headers["corgi-expires-at"] = str(int(1_000 * (time.time() + expires_s)))
    _producer().produce(f"share.{queue}", name, key, headers=headers, on_delivery=lambda error, _: errors.append(error))
    _producer().flush()
    if errors[0] is not None:
        _producer.cache_clear()  # its error may be fatal
        raise KafkaException(errors[0])


def configure_group() -> None:
    """Make locks outlast every task, because this client cannot renew them."""
    settings = {"share.record.lock.duration.ms": 1_000 * LONG_S, "share.delivery.count.limit": ATTEMPTS}
    entries = [
        ConfigEntry(name, str(value), incremental_operation=AlterConfigOpType.SET) for name, value in settings.items()
    ]
    admin = AdminClient(CLUSTER)
    for future in admin.incremental_alter_configs(
        [ConfigResource("group", "workers", incremental_configs=entries)]
    ).values():
        future.result()


def work(stop: threading.Event) -> None:
    settings = {"group.id": "workers", "share.acknowledgement.mode": "explicit", "max.poll.records": 1}
    with ShareConsumer(CLUSTER | settings) as consumer:
        consumer.subscribe([f"share.{QUEUE}"])
        while not stop.is_set():
            with suppress(KafkaException):  # the client reconnects
                for message in consumer.poll(POLL_S):
                    if message.error() is None:
                        perform(message.value().decode())
                        consumer.acknowledge(message)
                        consumer.commit_sync()


if __name__ == "__main__":
    configure_group()
    work_in_threads(work)
