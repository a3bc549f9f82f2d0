"""A real S3 server that is killed, hangs, refuses, is emptied, is outdated or is taken by a clone.

During each fault, readers of all four protocols wait for old messages and get new ones. Afterwards they have them all.
"""

import asyncio
import contextlib
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from backup_support import S3_CREDENTIALS, S3Server
from confluent_kafka import Consumer, TopicPartition
from store_support import cluster_with, objects, store_command

import corgi
from corgi.broker.objects.evidence import Record
from corgi.server.backup.stores import open_store
from gateway.gateway_support import http_client
from gateway.sqs_support import Queue, sqs_client
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.integration("seaweedfs")]

LOCATION = "s3://backups/history"
FAULTS = ("killed", "hung", "forbidden", "empty", "stale", "cloned")
OLD = [f"old-{number:02}" + "." * 40_000 for number in range(30)]  # several blocks


class Readers:
    """Each method returns ``count`` values from an offset on, and fails on any error that is not temporary."""

    def __init__(self, cluster, url):
        self.cluster, self.url = cluster, url
        self.sqs = sqs_client(url)

    def sdk(self, topic, offset, count):
        async def read():
            async with corgi.connect(self.cluster.native) as mq, mq.subscribe(topic, start=offset) as messages:
                return [(await anext(messages)).value.decode() for _ in range(count)]

        return asyncio.run(asyncio.wait_for(read(), PATIENCE_S))

    def kafka(self, topic, offset, count):
        with contextlib.closing(Consumer({"bootstrap.servers": self.cluster.kafka, "group.id": "app"})) as consumer:
            consumer.assign([TopicPartition(topic, 0, offset)])
            messages = consumer.consume(count, PATIENCE_S)
        assert not [message.error() for message in messages if message.error()]
        return [message.value().decode() for message in messages]

    def http(self, topic, offset, count):
        async def read():
            values, cursor = [], "earliest"
            async with http_client(self.url) as http, asyncio.timeout(PATIENCE_S):
                while len(values) < count:
                    response = await http.get(f"/v1/topics/{topic}/messages", params={"start": cursor})
                    if response.status_code not in (503, 504):
                        page = response.raise_for_status().json()
                        values, cursor = values + [item["value"] for item in page["messages"]], page["cursor"]
            return values

        assert offset == 0
        return asyncio.run(read())

    def queue(self, topic, count):
        return sorted(message["Body"] for message in Queue(self.sqs, f"{self.url}/0/{topic}").expect(count))


class Forbidden(BaseHTTPRequestHandler):
    """Stands in for the server, because SeaweedFS remembers credentials that it has once accepted."""

    def refuse(self):
        with contextlib.suppress(OSError):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_error(403)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = refuse  # noqa: N815 - the names of http.server

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def fault_of(name, server):
    store = open_store(LOCATION)
    names = [one.name for one in store.listing("") if "/nodes/" not in one.name]
    (record,) = [one for one in names if one.endswith("/owner")]
    saved = {one: store.get(one) for one in names}
    if name == "killed":
        server.kill()
    elif name == "hung":
        server.process.send_signal(signal.SIGSTOP)
    elif name == "forbidden":
        server.kill()
        refusing = ThreadingHTTPServer(("127.0.0.1", int(server.endpoint.rpartition(":")[2])), Forbidden)
        threading.Thread(target=refusing.serve_forever, daemon=True).start()
    elif name == "cloned":
        store.put(record, Record.of(10**6, "c" * 32).content)
    else:
        for one in names:
            store.delete(one)
        if name == "stale":
            store.put(record, Record.of(0, "0" * 32).content)
    yield
    if name == "forbidden":
        refusing.shutdown()
        refusing.server_close()
    if name in ("killed", "forbidden"):
        server.start()
    elif name == "hung":
        server.process.send_signal(signal.SIGCONT)
    elif name != "cloned":
        for one, content in saved.items():
            store.put(one, content)


def remote_bytes(mq):
    return mq.status()[0].counters["tiered_remote_bytes"]


def fill(mq):
    """Give each fault a topic of its own, so that nothing is cached. It becomes an SQS queue once it has an object."""
    for topic in FAULTS:
        mq.topics.create(topic, partitions=1, queues=True, keyless=True)
        for value in [*OLD, "newest"]:
            mq.publish(topic, value.encode())
        mq.topics.alter(topic, local_retention_ms=0)
    eventually_sync(lambda: remote_bytes(mq) > len(FAULTS) * len(OLD) * 40_000)
    for topic in FAULTS:
        mq.topics.alter(topic, local_retention_ms=-1, cleanup="settled", cleanup_groups="sqs,nobody")
    mq.topics.create("growing", partitions=1, local_retention_bytes=0)


@pytest.fixture
def server(tmp_path, monkeypatch):
    server = S3Server(tmp_path / "s3")
    for name, value in (S3_CREDENTIALS | {"AWS_ENDPOINT_URL_S3": server.endpoint}).items():
        monkeypatch.setenv(name, value)
    try:
        server.start()
        yield server
    finally:
        server.kill()


@contextlib.contextmanager
def gateway_of(cluster):
    command = [sys.executable, "-m", "corgi", "gateway", "--listen", "127.0.0.1:0", "--cluster", cluster.native]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as gateway:
        try:
            yield gateway.stdout.readline().decode().strip().rstrip("/")
        finally:
            gateway.kill()


def test_every_protocol_gets_every_message_through_each_fault(tmp_path, server):
    with (
        cluster_with(LOCATION, tmp_path / "nodes", nodes=1, kafka_port=0) as cluster,
        corgi.connect_sync(cluster.native) as mq,
        gateway_of(cluster) as url,
        ThreadPoolExecutor(4) as threads,
    ):
        fill(mq)
        status = partial(store_command, cluster, "status")
        readers, count = Readers(cluster, url), len(OLD) + 2
        for topic in FAULTS:
            before = remote_bytes(mq)
            with fault_of(topic, server):
                mq.publish(topic, b"new")
                for _ in range(10):  # a full object, which is due at once
                    mq.publish("growing", bytes(1_000_000))
                ordered = [threads.submit(read, topic, 0, count) for read in (readers.sdk, readers.kafka, readers.http)]
                jobs = threads.submit(readers.queue, topic, count)
                eventually_sync(lambda: status()[0] == 3, topic)
                assert readers.sdk(topic, count - 1, 1) == readers.kafka(topic, count - 1, 1) == ["new"], topic
                assert topic == "cloned" or not any(one.done() for one in (*ordered, jobs)), topic
                assert remote_bytes(mq) == before, topic
            if topic == "cloned":
                assert store_command(cluster, "take-over")[0] == 0
            assert [one.result() == [*OLD, "newest", "new"] for one in ordered] == [True] * 3, topic
            assert jobs.result() == sorted([*OLD, "newest", "new"]), topic
            eventually_sync(lambda before=before: remote_bytes(mq) > before, status)
            eventually_sync(lambda: status()[0] == 0, status)
        code, document, _ = store_command(cluster, "verify", "--checksums")
        assert (code, document["objects"]) == (0, [])
        assert document["checked"] <= len(objects(LOCATION))
        assert len(list(mq.replay("growing"))) == 10 * len(FAULTS)
        readers.sqs.close()
