"""Authentication and authorization of real Kafka clients on three nodes, for each SASL mechanism."""

import asyncio
import itertools
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiokafka
import pytest
from aiokafka.errors import AuthenticationFailedError, GroupAuthorizationFailedError, TopicAuthorizationFailedError
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)
from foreign import each, ending, run
from sasl_world import PASSWORD, credential

from corgi.base.auth.credentials import MECHANISMS, PLAIN, SCRAM_SHA_256
from process_cluster import ProcessCluster
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

CONFIGURATION = """
authentication = "off"
kafka_mechanisms = "SCRAM-SHA-256,SCRAM-SHA-512,PLAIN"

[[users]]
name = "alice"
credentials = ["{weak}", "{strong}"]

[[users]]
name = "root"
credentials = ["{weak}", "{strong}"]
superuser = true

[[acls]]
user = "alice"
operations = ["all"]
resource = "topic"
name = "alice."
pattern = "prefixed"

[[acls]]
user = "alice"
operations = ["read"]
resource = "group"
name = "alice."
pattern = "prefixed"

[[acls]]
user = "alice"
operations = ["write"]
resource = "transactional_id"
name = "alice"
"""
_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    folder: Path = tmp_path_factory.mktemp("users") / "cluster"
    more = CONFIGURATION.format(weak=credential("SCRAM-SHA-256"), strong=credential("SCRAM-SHA-512"))
    with ProcessCluster(folder, nodes=3, groups=4, kafka_port=0, configuration=more) as running:
        yield running


@pytest.fixture
def mine() -> str:
    """A name that alice may use and that no other test uses."""
    return f"alice.{next(_numbers)}"


def as_user(
    cluster: ProcessCluster, user: str = "alice", password: str = PASSWORD, mechanism: str = SCRAM_SHA_256
) -> dict[str, Any]:
    """Return the librdkafka configuration for a user."""
    return {
        "bootstrap.servers": cluster.kafka,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": mechanism,
        "sasl.username": user,
        "sasl.password": password,
        "log_level": 0,
    }


def publish(configuration: dict[str, Any], topic: str, value: bytes = b"hello") -> KafkaError | None:
    told: list[KafkaError | None] = []
    producer = Producer({**configuration, "message.timeout.ms": PATIENCE_S * 1000})
    producer.produce(topic, value, on_delivery=lambda error, _message: told.append(error))
    assert producer.flush(PATIENCE_S) == 0
    return told[0]


def read(configuration: dict[str, Any], topic: str, group: str) -> bytes | KafkaError:
    """Return the first record, or the error that the consumer reports instead."""
    consumer = Consumer({**configuration, "group.id": group, "auto.offset.reset": "earliest"})
    try:
        consumer.subscribe([topic])
        message = consumer.poll(PATIENCE_S)
        assert message is not None
        error = message.error()
        return error if error is not None else message.value()
    finally:
        consumer.close()


def first_error(configuration: dict[str, Any]) -> int:
    """Return the first error code reported by a client that cannot log in."""
    told: list[KafkaError] = []
    client = AdminClient({**configuration, "error_cb": told.append})
    for _ in range(PATIENCE_S * 10):
        client.poll(0.1)
        codes = [error.code() for error in told if error.code() != KafkaError._ALL_BROKERS_DOWN]
        if codes:
            return int(codes[0])
    raise AssertionError("no error came")


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_librdkafka_logs_in_and_works(cluster: ProcessCluster, mine: str, mechanism: str) -> None:
    configuration = as_user(cluster, mechanism=mechanism)
    assert publish(configuration, mine) is None
    assert read(configuration, mine, mine) == b"hello"


@pytest.mark.parametrize("mechanism", MECHANISMS)
@pytest.mark.parametrize(("user", "password"), [("alice", "wrong"), ("nobody", PASSWORD)])
def test_librdkafka_reports_a_failed_login(cluster: ProcessCluster, mechanism: str, user: str, password: str) -> None:
    assert first_error(as_user(cluster, user, password, mechanism)) == KafkaError._AUTHENTICATION


def test_librdkafka_reports_the_supported_mechanisms(cluster: ProcessCluster) -> None:
    configuration = as_user(cluster, mechanism="OAUTHBEARER")
    configuration["enable.sasl.oauthbearer.unsecure.jwt"] = True
    configuration["sasl.oauthbearer.config"] = "principal=alice"
    assert first_error(configuration) == KafkaError._AUTHENTICATION


def test_anonymous_client_is_refused(cluster: ProcessCluster) -> None:
    client = AdminClient({"bootstrap.servers": cluster.kafka, "log_level": 0})
    with pytest.raises(KafkaException):
        client.list_topics(timeout=2)


def test_librdkafka_reports_denied_operations(cluster: ProcessCluster, mine: str) -> None:
    alice, root = as_user(cluster), as_user(cluster, "root")
    hidden = f"hidden.{mine}"
    assert publish(root, hidden) is None
    error = publish(alice, hidden)
    assert error is not None
    assert error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
    assert publish(alice, mine) is None
    found = read(alice, hidden, mine)
    assert isinstance(found, KafkaError)
    assert found.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
    found = read(alice, mine, hidden)
    assert isinstance(found, KafkaError)
    assert found.code() == KafkaError.GROUP_AUTHORIZATION_FAILED
    listed = AdminClient(alice).list_topics(timeout=PATIENCE_S).topics
    assert mine in listed
    assert all(name.startswith("alice.") for name in listed)
    assert hidden in AdminClient(root).list_topics(timeout=PATIENCE_S).topics


def test_transaction_belongs_to_its_user(cluster: ProcessCluster, mine: str) -> None:
    producer = Producer({**as_user(cluster), "transactional.id": "alice"})
    producer.init_transactions(PATIENCE_S)
    producer.begin_transaction()
    producer.produce(mine, b"in a transaction")
    producer.commit_transaction(PATIENCE_S)
    assert read({**as_user(cluster), "isolation.level": "read_committed"}, mine, mine) == b"in a transaction"
    with pytest.raises(KafkaException) as caught:
        Producer({**as_user(cluster), "transactional.id": "another"}).init_transactions(PATIENCE_S)
    assert caught.value.args[0].code() == KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED


def test_administrators_see_rules_and_credentials(cluster: ProcessCluster, mine: str) -> None:
    root, alice = AdminClient(as_user(cluster, "root")), AdminClient(as_user(cluster))
    every = AclBindingFilter(
        ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY
    )
    rules = root.describe_acls(every).result(PATIENCE_S)
    assert [(rule.name, rule.principal) for rule in rules if rule.restype == ResourceType.TOPIC] == [
        ("alice.", "User:alice")
    ]
    credentials = root.describe_user_scram_credentials().result(PATIENCE_S)
    assert sorted(credentials) == ["alice", "root"]
    assert {info.iterations for info in credentials["alice"].scram_credential_infos} == {4096}
    assert alice.describe_acls(every).result(PATIENCE_S) == [], "librdkafka ignores the authorization error"
    rule = AclBinding(
        ResourceType.TOPIC, "x", ResourcePatternType.LITERAL, "User:alice", "*", AclOperation.READ,
        AclPermissionType.ALLOW,
    )  # fmt: skip
    with pytest.raises(KafkaException) as caught:
        alice.create_acls([rule])[rule].result(PATIENCE_S)
    assert caught.value.args[0].code() == KafkaError.CLUSTER_AUTHORIZATION_FAILED
    for client, name, code in ((alice, mine, None), (alice, "other", KafkaError.TOPIC_AUTHORIZATION_FAILED)):
        made = client.create_topics([NewTopic(name, 1, 3)])[name]
        if code is None:
            made.result(PATIENCE_S)
            continue
        with pytest.raises(KafkaException) as caught:
            made.result(PATIENCE_S)
        assert caught.value.args[0].code() == code


def of_aiokafka(
    cluster: ProcessCluster, user: str = "alice", password: str = PASSWORD, mechanism: str = SCRAM_SHA_256
) -> dict[str, Any]:
    return {
        "bootstrap_servers": cluster.kafka,
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_mechanism": mechanism,
        "sasl_plain_username": user,
        "sasl_plain_password": password,
    }


@pytest.mark.parametrize("mechanism", MECHANISMS)
async def test_aiokafka_logs_in_and_works(cluster: ProcessCluster, mine: str, mechanism: str) -> None:
    async with asyncio.timeout(PATIENCE_S):
        configuration = of_aiokafka(cluster, mechanism=mechanism)
        async with aiokafka.AIOKafkaProducer(**configuration, enable_idempotence=True) as producer:
            await producer.send_and_wait(mine, b"hello")
        consumer = aiokafka.AIOKafkaConsumer(mine, **configuration, group_id=mine, auto_offset_reset="earliest")
        async with consumer:
            assert (await consumer.getone()).value == b"hello"


@pytest.mark.parametrize("mechanism", MECHANISMS)
async def test_aiokafka_reports_a_failed_login(cluster: ProcessCluster, mechanism: str) -> None:
    producer = aiokafka.AIOKafkaProducer(**of_aiokafka(cluster, password="wrong", mechanism=mechanism))
    try:
        async with asyncio.timeout(PATIENCE_S):
            with pytest.raises((AuthenticationFailedError, aiokafka.errors.KafkaConnectionError)):
                await producer.start()
    finally:
        await producer.stop()


async def test_aiokafka_reports_denied_operations(cluster: ProcessCluster, mine: str) -> None:
    async with asyncio.timeout(PATIENCE_S):
        async with aiokafka.AIOKafkaProducer(**of_aiokafka(cluster)) as producer:
            await producer.send_and_wait(mine, b"hello")
            with pytest.raises(TopicAuthorizationFailedError):
                await producer.send_and_wait("not.mine", b"hello")
        consumer = aiokafka.AIOKafkaConsumer(mine, **of_aiokafka(cluster), group_id="not.mine")
        try:
            with pytest.raises(GroupAuthorizationFailedError):
                await consumer.start()
        finally:
            await consumer.stop()


def by_kafka_python(
    cluster: ProcessCluster, topic: str, group: str, *who: str, wait_ms: int = 20_000
) -> tuple[dict[str, Any], str]:
    """Run the kafka-python program, and return its result and its log."""
    program = [sys.executable, "-W", "ignore", str(Path(__file__).parent / "clients" / "kafka_python_with_sasl.py")]
    ran = subprocess.run(
        [*program, cluster.kafka, topic, group, *who, str(wait_ms)],
        check=False,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert ran.returncode == 0, ran.stderr
    return json.loads(ran.stdout), ran.stderr


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_kafka_python_logs_in_and_works(cluster: ProcessCluster, mine: str, mechanism: str) -> None:
    found, _ = by_kafka_python(cluster, mine, mine, mechanism, "alice", PASSWORD)
    assert found == {"read": ["hello"]}


def test_kafka_python_reports_a_failed_login(cluster: ProcessCluster, mine: str) -> None:
    """It retries until its timeout, and logs the reason."""
    for wait_ms in (1_000, 20_000):  # on a busy machine, the first timeout may end before the login does
        found, log = by_kafka_python(cluster, mine, mine, SCRAM_SHA_256, "alice", "wrong", wait_ms=wait_ms)
        assert found == {"failed": "KafkaTimeoutError"}
        if "SaslAuthenticationFailedError" in log:
            break
    assert "SaslAuthenticationFailedError: authentication failed: the user or the password is wrong" in log


def test_kafka_python_reports_denied_operations(cluster: ProcessCluster, mine: str) -> None:
    for topic, group, told in (
        ("not.mine", mine, "TopicAuthorizationFailedError"),
        (mine, "not.mine", "GroupAuthorizationFailedError"),
    ):
        found, _ = by_kafka_python(cluster, topic, group, SCRAM_SHA_256, "alice", PASSWORD)
        assert found == {"failed": told}


FOREIGN = ["kafkajs", "java", "franz-go"]


@pytest.mark.parametrize("mechanism", MECHANISMS)
@pytest.mark.parametrize("client", each(FOREIGN))
def test_clients_of_other_languages_log_in(cluster: ProcessCluster, mine: str, client: str, mechanism: str) -> None:
    told = run(client, "copy", cluster.kafka, mine, "none", "20", sasl=f"{mechanism} root {PASSWORD}")
    assert sorted(value for _, value in told["read"]) == sorted(f"value-{i}" for i in range(20))


@pytest.mark.parametrize("mechanism", [SCRAM_SHA_256, PLAIN])
@pytest.mark.parametrize("client", each(["kafkajs", "java"]))
def test_clients_of_other_languages_report_a_failed_login(
    cluster: ProcessCluster, mine: str, client: str, mechanism: str
) -> None:
    """franz-go retries forever, by design."""
    ran = ending(client, "copy", cluster.kafka, mine, "none", "20", sasl=f"{mechanism} root wrong")
    assert ran.returncode != 0
    assert "the user or the password is wrong" in ran.stderr


@pytest.mark.integration("kafka-go")
def test_franz_go_reports_denied_operations(cluster: ProcessCluster) -> None:
    ran = ending("franz-go", "copy", cluster.kafka, "not.mine", "none", "20", sasl=f"PLAIN alice {PASSWORD}")
    assert ran.returncode != 0
    assert "authoriz" in ran.stderr.lower()
