"""The mirror against Apache Kafka, and the migration example."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from benchmarks.brokers.packages import Packages
from benchmarks.brokers.servers.kafka import Kafka
from confluent_kafka import Consumer, KafkaError, admin
from confluent_kafka import TopicPartition as Place
from mirror_fixture import Copying, false_on_error, kafka_rows, rows, transact
from random_history import compare_after_promotion, seeds

import corgi
from corgi.broker.kafka.apis import alter_client_quotas as quotas
from corgi.mirror.kafka import connection
from corgi.mirror.kafka.connection import Connection, Login
from corgi.mirror.kafka.messages import APIS, ClientApi, MetadataRequest, MetadataResponse
from corgi.mirror.opening import open_source
from corgi.mirror.plan import Selection
from corgi.mirror.report import survey
from corgi.mirror.runner import Mirror
from corgi.mirror.target import Target
from corgi.server.ports import reserve_free
from corgi.testing.embedded import Broker, embedded
from corgi.wire.tls.certificates import Authority, certificate_text, key_text, new_key
from suites.requirements import CLIENTS
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "migration" / "flights.py"
PASSWORD = "secret"
SECURED = """
listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{inner_port},SASL_SSL://127.0.0.1:{secure_port}
advertised.listeners=PLAINTEXT://127.0.0.1:{port},SASL_SSL://127.0.0.1:{secure_port}
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_SSL:SASL_SSL
sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512
listener.name.sasl_ssl.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
user_mirror="secret" user_limited="secret";
listener.name.sasl_ssl.plain.connections.max.reauth.ms=2000
listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
ssl.keystore.type=PEM
ssl.keystore.location={folder}/node.pem
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS;User:limited
unclean.leader.election.interval.ms=1000
log.cleaner.backoff.ms=200
log.retention.hours=100
log.retention.check.interval.ms=86400000
offsets.topic.num.partitions=3
transaction.state.log.num.partitions=1
"""


class SecuredKafka(Kafka):
    """Three nodes, each with a second listener that requires TLS and a login."""

    def prepare(self) -> None:
        super().prepare()
        authority, key = Authority.create("test"), new_key()
        certificate = authority.sign("kafka", key.public_key(), ["127.0.0.1"])
        (self.folder / "ca.pem").write_text(certificate_text(authority.certificate), encoding="utf-8")
        (self.folder / "node.pem").write_text(key_text(key) + certificate_text(certificate), encoding="utf-8")
        self.secure = reserve_free(3)
        for number, ports in enumerate(zip(self.ports, self.inner_ports, self.secure.ports, strict=True)):
            with (self.folder / f"{number}.properties").open("a", encoding="utf-8") as file:
                file.write(SECURED.format(port=ports[0], inner_port=ports[1], secure_port=ports[2], folder=self.folder))

    @property
    def servers(self) -> str:
        return ",".join(self.addresses(self.ways[0]))

    def admin(self) -> Any:
        return admin.AdminClient({"bootstrap.servers": self.servers, "log_level": 0})

    def create(self, name: str, partitions: int = 1, config: dict[str, str] | None = None, **options: Any) -> None:
        client = self.admin()
        client.create_topics([admin.NewTopic(name, partitions, config=config or {}, **options)])[name].result()

    def kill(self, number: int) -> None:
        self._processes[f"node-{number}"].send_signal(signal.SIGKILL)
        self._processes[f"node-{number}"].wait()

    async def in_sync(self, topic: str, leader: int, replicas: set[int], *, via: int) -> None:
        """Wait until the broker ``via`` lists this leader and these in-sync replicas for partition 0."""
        broker = Connection("127.0.0.1", self.ports[via - 1], Login())

        async def check() -> bool:
            topics = (await broker.ask(MetadataRequest(), MetadataResponse)).topics
            found = [one.partitions[0] for one in topics if one.name == topic]
            return [(one.leader, set(one.in_sync)) for one in found] == [(leader, replicas)]

        try:
            await eventually(partial(false_on_error, check))
        finally:
            broker.close()


@pytest.fixture(scope="module")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredKafka]:
    cluster = SecuredKafka(tmp_path_factory.mktemp("kafka") / "nodes", Packages(CLIENTS), synced=False)
    try:
        cluster.start()
        yield cluster
        cluster.secure.release()
    finally:
        cluster.stop()


async def send(servers: str, topic: str, count: int, *, keys: int = 5, **options: Any) -> None:
    async with AIOKafkaProducer(bootstrap_servers=servers, enable_idempotence=True, **options) as producer:
        for n in range(count):
            await producer.send(topic, b"value %d" % n * 9, key=b"%d" % (n % keys), headers=[("n", b"%d" % n)])
            if n % 10 == 9:
                await producer.flush()


def read_to_the_end(servers: str, topic: str) -> list[int]:
    """Return the offsets that librdkafka reads from partition 0 before it reports the end."""
    consumer = Consumer(
        {"bootstrap.servers": servers, "group.id": "eof", "enable.partition.eof": True, "enable.auto.commit": False}
    )
    try:
        consumer.assign([Place(topic, 0, -2)])
        found = []
        while (message := consumer.poll(PATIENCE_S)) is not None and not message.error():
            found.append(message.offset() or 0)
        assert message is not None
        assert (error := message.error()) is not None
        assert error.code() == KafkaError._PARTITION_EOF
        return found
    finally:
        consumer.close()


@pytest.mark.timeout(900)
@pytest.mark.integration("kafka")
async def test_real_kafka_is_copied_exactly(kafka: SecuredKafka) -> None:
    compact = {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0.01"}
    topics = {
        "x.plain": {},
        "x.compact": compact,
        "x.txn": {},
        "x.stamped": {"message.timestamp.type": "LogAppendTime"},
    }
    for name, config in topics.items():
        kafka.create(name, 1, config)
        await send(kafka.servers, name, 50, compression_type="gzip" if name == "x.plain" else None)
    await transact(kafka.servers, "x.compact", True, False)
    await transact(kafka.servers, "x.txn", False, True, False)
    client = kafka.admin()
    next(iter(client.delete_records([Place("x.plain", 0, 15)]).values())).result()

    async def is_compacted() -> bool:
        await send(kafka.servers, "x.compact", 1)
        return (await kafka_rows(kafka.servers, "x.compact", 1))[0][1] > 40

    await eventually(partial(false_on_error, is_compacted))
    place = TopicPartition("x.txn", 0)
    async with AIOKafkaConsumer(bootstrap_servers=kafka.servers, group_id="g", enable_auto_commit=False) as consumer:
        consumer.assign([place])
        await consumer.commit({place: 54})
    async with Broker(kafka=True) as broker, corgi.connect(broker.servers) as mq:
        copying = Copying(kafka.servers, mq)
        async with copying.mirror(r"x\..*", settings_s=5.0) as running:
            await copying.has_offsets("g", {0: 54})
            leader = client.list_topics("x.plain", PATIENCE_S).topics["x.plain"].partitions[0].leader
            kafka.kill(leader - 1)
            await asyncio.to_thread(kafka.restart)
            await send(kafka.servers, "x.plain", 20)

            async def promoted() -> bool:
                return bool((await copying.promote(catch_up_s=30)).topics)

            await eventually(partial(false_on_error, promoted))
            await running
        for name in topics:
            expected, found = await kafka_rows(kafka.servers, name, 1), await rows(mq, name)
            assert found == await kafka_rows(broker.kafka_servers, name, 1)
            assert [row[1] for row in found] == await asyncio.to_thread(read_to_the_end, broker.kafka_servers, name)
            if name == "x.compact":  # each side compacts in its own time
                assert {row[3]: row for row in found} == {row[3]: row for row in expected}
            else:
                assert found == expected
        assert (await mq.topics.describe("x.plain")).config["retention_ms"] == "360000000"
        assert (await mq.publish("x.txn", "next")).offset == 59


@pytest.mark.timeout(900)
@pytest.mark.integration("kafka")
@pytest.mark.parametrize("seed", seeds())
async def test_groups_get_what_real_kafka_gives_them(kafka: SecuredKafka, seed: int) -> None:
    async with Broker(groups=1, kafka=True) as broker, corgi.connect(broker.servers) as mq:
        await compare_after_promotion(seed, kafka.servers, Copying(kafka.servers, mq), broker)


@pytest.mark.timeout(900)
@pytest.mark.campaign
@pytest.mark.integration("kafka")
async def test_real_kafka_with_tls_sasl_and_acls(kafka: SecuredKafka) -> None:
    kafka.create("secured", 2, {"unclean.leader.election.enable": "true"})
    await send(kafka.servers, "secured", 10)
    client, kind, operation = kafka.admin(), admin.ResourceType, admin.AclOperation
    rules = [
        admin.AclBinding(
            resource, name, admin.ResourcePatternType.LITERAL, user, host, what, admin.AclPermissionType.ALLOW
        )
        for resource, name, user, host, what in [
            (kind.TOPIC, "secured", "User:mirror", "*", operation.READ),
            (kind.TOPIC, "secured", "User:mirror", "*", operation.DESCRIBE_CONFIGS),
            (kind.BROKER, "kafka-cluster", "User:mirror", "*", operation.DESCRIBE),
            (kind.TOPIC, "secured", "User:app", "10.0.0.1", operation.WRITE),
        ]
    ]
    scram = admin.ScramCredentialInfo(admin.ScramMechanism.SCRAM_SHA_512, 4096)
    credential = admin.UserScramCredentialUpsertion("mirror", scram, PASSWORD.encode())
    for futures in (client.alter_user_scram_credentials([credential]), client.create_acls(rules)):
        for future in futures.values():
            future.result()
    address, tls = f"127.0.0.1:{kafka.secure.ports[0]}", corgi.TLS(ca=kafka.folder / "ca.pem")
    for login, code in (
        (Login(), "mirror-source-failed"),
        (Login(corgi.TLS()), "tls-failed"),
        (Login(tls, "PLAIN", "mirror", "wrong"), "authentication-failed"),
    ):
        async with open_source(address, login) as source:
            with pytest.raises(corgi.CorgiError, match=code):
                await source.topics()
    for mechanism in ("PLAIN", "SCRAM-SHA-512"):
        async with embedded() as mq:
            copying = Copying(address, mq)
            copying.login = Login(tls, mechanism, "mirror", PASSWORD)
            async with open_source(address, copying.login) as source:
                report = await survey(
                    source, await Mirror(source, Target(mq._shell), Selection(), print).plan(), Selection()
                )
            assert [(topic.name, topic.offsets) for topic in report.topics] == [("secured", 10)]
            assert [text.partition("=")[0] for text in report.topics[0].dropped] == [
                "min.insync.replicas", "unclean.leader.election.enable",
            ]  # fmt: skip
            assert [bool(one.problem) for one in report.acls] == [True, False, False, False]
            async with copying.mirror(groups="secured.*"):
                await eventually(partial(false_on_error, partial(copying.state, "secured")))
                await copying.promote(catch_up_s=60)
            assert await rows(mq, "secured") == await kafka_rows(kafka.servers, "secured", 2)


@pytest.mark.timeout(900)
@pytest.mark.campaign
@pytest.mark.integration("kafka")
async def test_real_kafka_that_loses_its_end_is_noticed(kafka: SecuredKafka) -> None:
    """A partition with one replica loses its folder, and then grows past the copy's end in a new leader epoch."""
    kafka.create("lossy", 1, {"min.insync.replicas": "1"}, replica_assignment=[[3]])
    kafka.create("again")
    for name in ("lossy", "again"):
        await send(kafka.servers, name, 20)
    async with embedded() as mq:
        copying = Copying(kafka.servers, mq)
        async with copying.mirror("lossy|again"):
            for name in ("lossy", "again"):

                async def copied(name: str = name) -> bool:
                    return len(await rows(mq, name)) == 20

                await eventually(partial(false_on_error, copied))
        kafka.kill(2)
        for segment in (kafka.folder / "data-2" / "lossy-0").glob("*.log"):
            segment.write_bytes(b"")
        await asyncio.to_thread(kafka.restart)
        client = kafka.admin()
        client.delete_topics(["again"])["again"].result()
        kafka.create("again")
        for name in ("lossy", "again"):
            await send(kafka.servers, name, 40)
        async with copying.mirror("lossy|again"):
            assert "truncated" in await copying.stopped("lossy")
            assert "recreated" in await copying.stopped("again")
        assert [len(await rows(mq, name)) for name in ("lossy", "again")] == [20, 20]


async def holds(mq: corgi.Corgi, count: int, *names: str) -> None:
    async def check() -> bool:
        return all([len(await rows(mq, name)) == count for name in names])

    await eventually(partial(false_on_error, check))


@pytest.mark.timeout(900)
@pytest.mark.campaign
@pytest.mark.integration("kafka")
async def test_unclean_election_stops_only_the_copies_that_lost_messages(kafka: SecuredKafka) -> None:
    """Broker 2 misses messages and then becomes the leader. One mirror runs meanwhile, and one starts afterwards."""
    names = ("u.watched", "u.later", "u.intact")
    settings = {"min.insync.replicas": "1", "unclean.leader.election.enable": "true"}
    for name in names:
        kafka.create(name, 1, settings, replica_assignment=[[1, 2]])
        await kafka.in_sync(name, 1, {1, 2}, via=3)
        await send(kafka.servers, name, 20 if name == "u.intact" else 10)
    async with embedded() as mq:
        copying = Copying(f"127.0.0.1:{kafka.ports[0]}", mq)
        async with copying.mirror(r"u\.(watched|intact)", "none", topics_s=0.5, retry_s=0.25, groups_s=5.0):
            try:
                kafka.kill(1)
                for name in names[:2]:
                    await kafka.in_sync(name, 1, {1}, via=3)
                    await send(kafka.servers, name, 10)
                async with copying.mirror(r"u\.later", "none"):
                    await holds(mq, 20, *names)
                kafka.kill(0)
                kafka.spawn("node-1", kafka.command(1), kafka.environment(1))
                for name in names:
                    await kafka.in_sync(name, 2, {2}, via=3)
                    await send(kafka.servers, name, 20)
            finally:
                await asyncio.to_thread(kafka.restart)
            async with Copying(kafka.servers, mq).mirror(r"u\.later", "none"):
                for name in names[:2]:
                    assert "truncated" in await copying.stopped(name)
            await holds(mq, 40, "u.intact")
        await holds(mq, 20, *names[:2])
        assert await rows(mq, "u.intact") == await kafka_rows(kafka.servers, "u.intact", 1)
    await kafka.in_sync("u.intact", 2, {1, 2}, via=1)


@pytest.mark.timeout(900)
@pytest.mark.campaign
@pytest.mark.integration("kafka")
async def test_backlog_under_a_quota_is_copied_fairly_across_sessions(
    kafka: SecuredKafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The quota makes the backlog outlast several SASL sessions of 2 s."""
    kafka.create("q.backlog", 2, {"min.insync.replicas": "1"}, replica_assignment=[[3], [3]])
    kafka.create("q.small", 1, {"min.insync.replicas": "1"}, replica_assignment=[[3]])
    async with AIOKafkaProducer(bootstrap_servers=kafka.servers) as producer:
        for name in ["q.backlog"] * 50 + ["q.small"] * 3:
            await producer.send_and_wait(name, bytes(10_000), partition=0)
    monkeypatch.setitem(APIS, quotas.Request, ClientApi(49, "AlterClientQuotas", 0, 0, 1, quotas.Response))
    limit = quotas.Entry((quotas.Entity("user", "limited"),), (quotas.Change("consumer_byte_rate", 20_000, False),))
    administrator = Connection("127.0.0.1", kafka.ports[2], Login())
    try:
        assert not (await administrator.ask(quotas.Request((limit,), False), quotas.Response)).results[0].error
    finally:
        administrator.close()
    waits: list[float] = []
    logins: list[object] = []
    log_in = Connection._log_in

    async def throttled(seconds: float) -> None:
        waits.append(seconds)
        await asyncio.sleep(seconds)

    async def logged_in(self: Connection, login: Login) -> None:
        await log_in(self, login)
        logins.append(self._streams)

    monkeypatch.setattr(connection, "sleep", throttled)
    monkeypatch.setattr(Connection, "_log_in", logged_in)
    async with embedded() as mq:
        copying = Copying(f"127.0.0.1:{kafka.secure.ports[2]}", mq)
        copying.login = Login(corgi.TLS(ca=kafka.folder / "ca.pem"), "PLAIN", "limited", PASSWORD)
        async with copying.mirror(r"q\..*", "none", bytes_per_s=100_000, topics_s=0.5, groups_s=5.0):
            await holds(mq, 3, "q.small")
            assert len(await rows(mq, "q.backlog")) < 50
            await holds(mq, 50, "q.backlog")
    assert waits
    assert len(set(logins)) < len(logins), "a session was renewed on its connection"
    assert [line for line in copying.said if "connection" in line or "login" in line] == []


@pytest.mark.timeout(900)
@pytest.mark.parametrize("source", ["corgi", pytest.param("kafka", marks=pytest.mark.integration("kafka"))])
@pytest.mark.campaign
def test_the_flights_are_migrated(source: str, request: pytest.FixtureRequest) -> None:
    options = ["--from", request.getfixturevalue("kafka").servers] if source == "kafka" else []
    done = subprocess.run([sys.executable, EXAMPLE, *options], capture_output=True, text=True, timeout=600, check=False)
    assert (done.returncode, done.stdout.count("ok: ")) == (0, 2), done.stdout + done.stderr
