"""A program that uses every protocol of a cluster. It runs on the host or in a container, and fails on any error.

Its argument is a JSON object: the addresses "sdk", "kafka" and "http" and, for a cluster with logins, "metrics" and
the "folder" of corgi cluster init.
"""

import itertools
import json
import secrets
import ssl
import sys
from pathlib import Path
from typing import Any

import boto3
import httpx
from confluent_kafka import Consumer, Producer, TopicPartition

import corgi

TIMEOUT_S = 60
PARTITIONS = 8  # enough for every node to lead one


def main(given: dict[str, str]) -> None:
    name = f"client-{secrets.token_hex(4)}"
    folder = Path(given["folder"]) if "folder" in given else None
    ca = str(folder / "admin" / "ca.crt") if folder else None
    with corgi.connect_sync(given["sdk"], profile=folder and folder / "admin") as mq:
        mq.topics.create(name, partitions=PARTITIONS, queues=True)
        use_sdk(mq, name)
        if folder:
            mq.users.add(name, password=name, admin=True)
        token = mq.tokens.create(user=name).secret if folder else ""
    login = {"security.protocol": "sasl_ssl", "ssl.ca.location": ca, "sasl.mechanism": "SCRAM-SHA-256"}
    login |= {"sasl.username": name, "sasl.password": name}
    use_kafka({"bootstrap.servers": given["kafka"], **(login if folder else {})}, f"{name}-kafka", name)
    use_http(given["http"], name, ca, token)
    use_sqs(given["http"], f"{name}-sqs", ca, token)
    if folder:
        scrape(given["metrics"], folder / "client-prometheus")
    sys.stdout.write("all protocols work\n")


def use_sdk(mq: Any, topic: str) -> None:
    mq.topics.create(f"{topic}-kafka", partitions=PARTITIONS)
    for partition in range(PARTITIONS):
        mq.publish(f"{topic}-kafka", b"sdk", partition=partition)
    with mq.subscribe(f"{topic}-kafka", group=topic, start="earliest") as messages:
        for message in itertools.islice(messages, PARTITIONS):
            assert message.value == b"sdk"
            message.ack()


def use_kafka(settings: dict[str, Any], topic: str, group: str) -> None:
    producer = Producer(settings)
    for partition in range(PARTITIONS):
        producer.produce(topic, b"kafka", partition=partition)
    assert producer.flush(TIMEOUT_S) == 0
    consumer = Consumer({**settings, "group.id": f"{group}-kafka"})
    consumer.assign([TopicPartition(topic, partition, 1) for partition in range(PARTITIONS)])
    assert [message.value() for message in consumer.consume(PARTITIONS, TIMEOUT_S)] == [b"kafka"] * PARTITIONS
    consumer.commit(asynchronous=False)
    consumer.close()


def use_http(url: str, topic: str, ca: str | None, token: str) -> None:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    trust = ssl.create_default_context(cafile=ca)
    with httpx.Client(base_url=url, headers=headers, verify=trust, timeout=TIMEOUT_S) as http:
        http.post(f"/v1/topics/{topic}/messages?key=k", content=b"http").raise_for_status()
        assert "<html" in http.get("/", follow_redirects=True).raise_for_status().text
        assert http.get("/", headers={"Host": "another.example"}).status_code == 403


def use_sqs(url: str, queue: str, ca: str | None, token: str) -> None:
    keys = {"aws_access_key_id": "test", "aws_secret_access_key": "test", "aws_session_token": token or None}
    sqs = boto3.client("sqs", endpoint_url=url, region_name="us-east-1", verify=ca, **keys)
    queue_url = sqs.create_queue(QueueName=queue)["QueueUrl"]
    assert queue_url.startswith(url)
    sqs.send_message(QueueUrl=queue_url, MessageBody="sqs")
    assert sqs.receive_message(QueueUrl=queue_url, WaitTimeSeconds=20)["Messages"][0]["Body"] == "sqs"


def scrape(targets: str, profile: Path) -> None:
    trust = ssl.create_default_context(cafile=profile / "ca.crt")
    trust.load_cert_chain(profile / "client.crt", profile / "client.key")
    for target in targets.split(","):
        assert "corgi_" in httpx.get(f"https://{target}/metrics", verify=trust).raise_for_status().text


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
