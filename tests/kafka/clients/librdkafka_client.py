"""The ``share``, ``assigned`` and ``outlast`` programs described in README.md, for librdkafka."""

import json
import sys
import threading
import time

import confluent_kafka as kafka


def assigned(servers: str, topic: str, group: str) -> None:
    over = input_ends()
    held: set[int] = set()

    def change(word: str, places: list[kafka.TopicPartition]) -> None:
        for place in places:
            (held.add if word == "gains" else held.discard)(place.partition)
            say(f"{word} {place.partition} {time.monotonic()}")
        say(" ".join(["holds", *map(str, sorted(held))]))

    consumer = kafka.Consumer(
        {
            "bootstrap.servers": servers, "group.id": group, "group.protocol": "consumer", "enable.auto.commit": False,
            "auto.offset.reset": "earliest", "retry.backoff.ms": 100, "reconnect.backoff.max.ms": 500, "log_level": 2,
        }
    )  # fmt: skip
    consumer.subscribe(
        [topic],
        on_assign=lambda _, places: change("gains", places),
        on_revoke=lambda _, places: change("loses", places),
    )
    while not over.is_set():
        messages = [message for message in consumer.consume(100, 0.1) if not message.error()]
        for message in messages:
            say(f"read {message.partition()} {message.offset()} {message.value().decode()}")
        if messages:
            consumer.commit(asynchronous=False)
    consumer.close()


def share(servers: str, topic: str, group: str) -> None:
    over = input_ends()
    consumer = kafka.ShareConsumer(
        {"bootstrap.servers": servers, "group.id": group, "share.acknowledgement.mode": "explicit", "log_level": 2}
    )
    consumer.subscribe([topic])
    while not over.is_set():
        for message in consumer.poll(0.2):
            if message.error():
                continue
            value, tries = int(message.value()), message.delivery_count()
            place = f"{message.partition()} {message.offset()}"
            say(f"took {time.monotonic()} {place} {message.key().decode()} {value} {tries}")
            answer = "ACCEPT"
            if value % 50 == 13:
                answer = "REJECT"
            elif value % 10 == 7 and tries == 1:
                answer = "RELEASE"
            say(f"{answer.lower()} {time.monotonic()} {place}")
            consumer.acknowledge(message, getattr(kafka.AcknowledgeType, answer))
    consumer.close()


def outlast(servers: str, topic: str, step: str) -> None:
    producer = kafka.Producer(
        {"bootstrap.servers": servers, "transactional.id": f"id-{topic}", "transaction.timeout.ms": 62_000}
    )
    producer.list_topics(topic)  # or the first message waits for a second
    producer.init_transactions(30)
    producer.begin_transaction()
    producer.produce(topic, b"late", partition=0)
    producer.flush()
    say("open")
    input_ends().wait()
    errors = []
    if step == "send":
        producer.produce(topic, b"late", partition=0, on_delivery=lambda error, _: errors.append(error))
        producer.flush()
    elif step == "commit":
        try:
            producer.commit_transaction()
        except kafka.KafkaException as error:
            errors.append(error)
    producer.abort_transaction()
    consumer = kafka.Consumer({"bootstrap.servers": servers, "group.id": topic})
    producer.begin_transaction()
    # A refusal of offsets, unlike that of a message, would not make it renew its epoch.
    producer.send_offsets_to_transaction([kafka.TopicPartition(topic, 0, 0)], consumer.consumer_group_metadata())
    producer.produce(topic, b"next", partition=0)
    producer.commit_transaction()
    consumer.close()
    say(json.dumps({"failed": any(errors)}))


def input_ends() -> threading.Event:
    over = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), over.set()), daemon=True).start()
    return over


def say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    {"share": share, "assigned": assigned, "outlast": outlast}[sys.argv[1]](*sys.argv[2:])
