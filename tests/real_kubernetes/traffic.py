"""Applications that use the cluster throughout a scenario: an SDK publisher, a Kafka producer, and new logins of both.

The publishers send to every partition at a fixed rate, whether or not earlier messages were acknowledged. The slowest
publish is therefore the longest pause of any partition, less at most one interval.
"""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from confluent_kafka import KafkaError, KafkaException, Producer

import corgi
from waiting import PATIENCE_S, eventually_sync

TOPIC = "invoices"
PARTITIONS = 6
USER = "billing"
PASSWORD = "a password for the test"
PUBLISH_INTERVAL_S = 0.2
LOGIN_INTERVAL_S = 1
# By default, a new client waits 30 s for a deleted pod whose address is still in the DNS cache.
KAFKA_QUICK_START = {"socket.connection.setup.timeout.ms": 3000}
# What librdkafka reports when a broker has refused a login or a permission.
KAFKA_REFUSALS = (
    KafkaError._AUTHENTICATION,
    KafkaError.SASL_AUTHENTICATION_FAILED,
    KafkaError.TOPIC_AUTHORIZATION_FAILED,
)
# It uses the first code also for a connection that ends during the login, which it then repeats.
KAFKA_DISCONNECTED = "Broker transport failure"


@dataclass(frozen=True)
class Access:
    """How the applications reach the cluster.

    Without ``kafka_servers``, only the SDK runs. Without ``ca_file``, they use neither TLS nor a login.
    """

    servers: str
    kafka_servers: str
    ca_file: Path | None

    def connect(self) -> Any:
        options = dict.fromkeys(("connect_timeout", "publish_timeout", "request_timeout"), PATIENCE_S)
        if self.ca_file is not None:
            options |= {"tls": corgi.TLS(ca=self.ca_file), "user": USER, "password": PASSWORD}
        return corgi.connect(self.servers, **options)

    def producer(self, **settings: Any) -> Producer:
        settings |= {"bootstrap.servers": self.kafka_servers, "log_level": 0}
        if self.ca_file is not None:
            settings |= {"security.protocol": "sasl_ssl", "ssl.ca.location": str(self.ca_file)}
            settings |= {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": USER, "sasl.password": PASSWORD}
        return Producer(settings)


@dataclass
class Record:
    """What one kind of client has seen."""

    client: str
    acknowledged: list[bytes] = field(default_factory=list)
    failed_publishes: list[str] = field(default_factory=list)
    slowest_s: float = 0.0
    slowest_at: str = ""
    logins: int = 0
    slowest_login_s: float = 0.0
    failed_logins: dict[str, list[str]] = field(default_factory=dict)  # the times of each cause

    def note_acknowledgement(self, value: bytes, waited_s: float) -> None:
        self.acknowledged.append(value)
        if waited_s > self.slowest_s:
            self.slowest_s = waited_s
            self.slowest_at = _clock()

    def note_failed_login(self, cause: str) -> None:
        self.failed_logins.setdefault(cause, []).append(_clock())

    @contextmanager
    def login(self) -> Iterator[None]:
        started = time.monotonic()
        yield
        self.logins += 1
        self.slowest_login_s = max(self.slowest_login_s, time.monotonic() - started)

    def lines(self) -> list[str]:
        summary = (
            f"{self.client}: {len(self.acknowledged)} messages, slowest publish {self.slowest_s:.2f} s"
            f" (until {self.slowest_at}), {self.logins} logins, slowest {self.slowest_login_s:.2f} s,"
            f" {sum(map(len, self.failed_logins.values()))} failed"
        )
        logins = [f"  failed logins at {', '.join(times)}: {cause}" for cause, times in self.failed_logins.items()]
        publishes = [f"  {count} failed publishes: {why}" for why, count in Counter(self.failed_publishes).items()]
        return [summary, *logins, *publishes]


class Traffic:
    """Runs the applications in threads. Leaving the block stops them, and counts the stored messages."""

    def __init__(self, access: Access, report: Callable[[str], None]) -> None:
        self.sdk = Record("SDK")
        self.kafka = Record("Kafka")
        self._access = access
        self._report = report
        self._stopping = False
        self._records = [self.sdk]
        applications = [self._publish_sdk, self._log_in_sdk]
        if access.kafka_servers:
            self._records.append(self.kafka)
            applications += [self._publish_kafka, self._log_in_kafka]
        self._threads = ThreadPoolExecutor(len(applications))
        self._running = [self._threads.submit(asyncio.run, application()) for application in applications]

    def __enter__(self) -> Self:
        try:
            self.await_progress()
        except BaseException:
            self._stop()
            raise
        for record in self._records:
            record.slowest_s = 0.0  # the first publishes have waited for their connections
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        try:
            if failure is None:
                self.await_progress()
        finally:
            self._stop()
        if failure is None:
            self.check_stored()
            self._check_clients()

    def check_stored(self, access: Access | None = None) -> None:
        """Check that each acknowledged message is stored, and that none is stored twice."""
        stored = asyncio.run(_read_all(access or self._access))
        acknowledged = {*self.sdk.acknowledged, *self.kafka.acknowledged}
        lost = acknowledged - stored.keys()
        doubled = [value for value, count in stored.items() if count > 1]
        self._report(f"counted {len(acknowledged)} messages: {len(lost)} lost, {len(doubled)} doubled")
        assert not lost
        assert not doubled

    def await_progress(self, logins: int = 2) -> None:
        """Wait until the clients have published again, and have attempted this many further logins."""
        for record in self._records:
            self._await_record(record, len(record.acknowledged) + PARTITIONS, record.logins + logins)

    def _await_record(self, record: Record, messages: int, logins: int) -> None:
        def reached() -> bool:
            for application in self._running:
                if application.done():
                    application.result()
            return len(record.acknowledged) >= messages and record.logins >= logins

        eventually_sync(reached, record.lines)

    def _stop(self) -> None:
        self._stopping = True
        self._threads.shutdown()
        for record in self._records:
            for line in record.lines():
                self._report(line)

    def _check_clients(self) -> None:
        for application in self._running:
            application.result()
        for record in self._records:
            assert not record.failed_publishes, record.lines()
            assert not record.failed_logins, record.lines()

    async def _publish_sdk(self) -> None:
        async def publish(value: bytes, partition: int) -> None:
            started = time.monotonic()
            try:
                await mq.publish(TOPIC, value, partition=partition)
            except corgi.CorgiError as error:
                self.sdk.failed_publishes.append(error.code)
            else:
                self.sdk.note_acknowledgement(value, time.monotonic() - started)

        async with self._access.connect() as mq, asyncio.TaskGroup() as tasks:
            while not self._stopping:
                for partition in range(PARTITIONS):
                    tasks.create_task(publish(_next_value(), partition))
                await asyncio.sleep(PUBLISH_INTERVAL_S)

    async def _publish_kafka(self) -> None:
        def delivered(error: KafkaError | None, message: Any) -> None:
            if error is None:
                self.kafka.note_acknowledgement(message.value(), message.latency())
            else:
                self.kafka.failed_publishes.append(error.name())

        settings = {"enable.idempotence": True, "message.timeout.ms": PATIENCE_S * 1000}
        producer = self._access.producer(**settings, error_cb=self._note_kafka_error)
        while not self._stopping:
            for partition in range(PARTITIONS):
                producer.produce(TOPIC, _next_value(), partition=partition, on_delivery=delivered)
            next_round = time.monotonic() + PUBLISH_INTERVAL_S
            while (left_s := next_round - time.monotonic()) > 0:
                producer.poll(left_s)  # a message's latency runs until its report is polled
        producer.flush()

    async def _log_in_sdk(self) -> None:
        while not self._stopping:
            with self.sdk.login():
                try:
                    async with self._access.connect():
                        pass
                except corgi.CorgiError as error:
                    self.sdk.note_failed_login(f"{error.code}: {error.message}")
            await asyncio.sleep(LOGIN_INTERVAL_S)

    async def _log_in_kafka(self) -> None:
        while not self._stopping:
            producer = self._access.producer(**KAFKA_QUICK_START, error_cb=self._note_kafka_error)
            with self.kafka.login():
                try:
                    topic = producer.list_topics(TOPIC, timeout=PATIENCE_S).topics[TOPIC]
                except KafkaException as error:
                    self.kafka.note_failed_login(str(error))
                else:
                    self._note_kafka_error(topic.error)
            producer.poll(0)
            await asyncio.sleep(LOGIN_INTERVAL_S)

    def _note_kafka_error(self, error: KafkaError | None) -> None:
        if error is not None and error.code() in KAFKA_REFUSALS and KAFKA_DISCONNECTED not in error.str():
            self.kafka.note_failed_login(error.str().partition(" (after ")[0])


_numbers = itertools.count()


async def _read_all(access: Access) -> Counter[bytes]:
    async with access.connect() as mq:
        return Counter([message.value async for message in mq.replay(TOPIC)])


def _next_value() -> bytes:
    return b"%d" % next(_numbers)


def _clock() -> str:
    """Return the time of day, as the pods' logs have it."""
    return time.strftime("%H:%M:%S", time.gmtime())
