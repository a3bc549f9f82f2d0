"""TLS and required authentication together, through the Kafka port and the gateway."""

import asyncio
import gc
import shutil
import ssl
import struct
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple
from unittest.mock import Mock

import httpx
import pytest
from confluent_kafka import KafkaError, Producer
from tests.client.direct_path import count_direct, warm_up
from tls_world import TlsCluster, tls_cluster

import corgi
from corgi.client.transport.renewal_claims import claim_renewal
from corgi.gateway.options import GatewayOptions
from corgi.gateway.serving import serve
from corgi.integration import resolve
from corgi.server.cluster_folder import _new_authority
from corgi.server.runtime.certificate_times import certificate_times
from corgi.wire.tls import certificates as x
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


class Secured(NamedTuple):
    cluster: TlsCluster
    admin: corgi.Corgi

    def identity(self, user: str) -> corgi.TLS:
        folder = self.cluster.pki.issue_client(user)
        return corgi.TLS(ca=self.cluster.ca, cert=folder / "client.crt", key=folder / "client.key")

    def producer(self, user: str) -> Producer:
        tls = self.identity(user)
        files = {"ssl.ca.location": tls.ca, "ssl.certificate.location": tls.cert, "ssl.key.location": tls.key}
        settings = {"bootstrap.servers": self.cluster.configs[1].kafka_listen, "security.protocol": "ssl"}
        return Producer({name: str(value) for name, value in (settings | files).items()} | {"log_level": 0})


@pytest.fixture
async def secured(tmp_path: Path) -> AsyncIterator[Secured]:
    (password := tmp_path / "password").write_text("secret")
    settings = {"authentication": "required", "first_admin": "admin", "first_admin_password_file": str(password)}
    async with (
        tls_cluster(tmp_path, 1, kafka_listen=..., kafka_security="plaintext", **settings) as cluster,
        corgi.connect(cluster.servers, tls=corgi.TLS(ca=cluster.ca), user="admin", password="secret") as admin,
    ):
        for topic in ("invoices", "salaries"):
            await admin.topics.create(topic, partitions=1)
        yield Secured(cluster, admin)


def deliver(producer: Producer, topic: str, value: bytes) -> int | None:
    """Publish one record, and return its error code."""
    errors: list[KafkaError | None] = []
    producer.produce(topic, value, on_delivery=lambda error, _: errors.append(error))
    producer.flush(PATIENCE_S)
    [error] = errors
    return error and error.code()


async def test_a_certificate_logs_a_kafka_client_in_with_its_users_rights(secured: Secured) -> None:
    await secured.admin.users.add("billing", publish="invoices")
    producer = secured.producer("billing")
    assert await asyncio.to_thread(deliver, producer, "invoices", b"1") is None
    assert await asyncio.to_thread(deliver, producer, "salaries", b"2") == KafkaError.TOPIC_AUTHORIZATION_FAILED
    assert [message.value async for message in secured.admin.replay("invoices")] == [b"1"]
    assert [message async for message in secured.admin.replay("salaries")] == []


async def test_a_removed_users_certificate_logs_in_on_no_port(secured: Secured) -> None:
    await secured.admin.users.add("billing", publish="invoices")
    tls, kafka = secured.identity("billing"), secured.cluster.configs[1].kafka_listen
    await secured.admin.users.remove("billing")
    await secured.admin.users.add("billing", admin=True)
    with pytest.raises(corgi.CorgiError, match="earlier user") as refused:
        await corgi.connect(secured.cluster.servers, tls=tls)
    assert refused.value.code == "authentication-failed"
    context = ssl.create_default_context(cafile=tls.ca)
    context.load_cert_chain(str(tls.cert), tls.key)
    host, _, port = str(kafka).rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port), ssl=context)
    writer.write(struct.pack(">ihhihi", 14, 3, 0, 1, 0, 0))  # a Metadata request
    assert await reader.read() == b""
    writer.transport.abort()
    assert sum(one.count for one in await secured.admin.users.denials() if "earlier user" in one.name) == 2
    shutil.rmtree(Path(str(tls.cert)).parent)
    async with corgi.connect(secured.cluster.servers, tls=secured.identity("billing")) as mq:
        assert (await mq.whoami()).admin


@pytest.mark.parametrize("own_ca", [True, False])
def test_the_issue_time_undoes_only_corgis_backdating(tmp_path: Path, own_ca: bool) -> None:
    authority = _new_authority(Mock(cluster="00" * 16)) if own_ca else x.Authority.create("another CA")
    before_s = int(time.time())
    (tmp_path / "crt").write_text(x.certificate_text(authority.sign("ann", x.new_key().public_key())))
    decoded = ssl._ssl._test_decode_cert(str(tmp_path / "crt"))
    transport = Mock(get_extra_info=lambda _: Mock(getpeercert=lambda: decoded))
    issued_s = certificate_times(transport).issued_ms / 1000 + (0 if own_ca else x.BACKDATE.total_seconds())
    assert before_s <= issued_s <= time.time()


async def test_a_quota_slows_a_kafka_client(secured: Secured) -> None:
    await secured.admin.users.add("greedy", publish="invoices", bytes_per_s=100_000)
    producer = secured.producer("greedy")
    assert await asyncio.to_thread(deliver, producer, "invoices", b"connected") is None
    began = time.monotonic()
    for value in (bytes(150_000), b"next"):
        assert await asyncio.to_thread(deliver, producer, "invoices", value) is None
    assert time.monotonic() - began >= 0.4  # the first was 50,000 bytes over the burst


@pytest.mark.long
async def test_the_gateway_uses_tls_and_never_lends_its_certificate(secured: Secured) -> None:
    await secured.admin.users.add("billing", password="pw", publish="invoices")
    options = GatewayOptions(secured.cluster.servers, cluster_tls=secured.identity("billing"))
    async with serve(options) as running, httpx.AsyncClient(base_url=running.url, trust_env=False) as http:

        async def publish(topic: str, auth: tuple[str, str] | None) -> int:
            return (await http.post(f"/v1/topics/{topic}/messages", content=b"1", auth=auth)).status_code

        assert await publish("invoices", None) == 401
        assert await publish("salaries", ("billing", "pw")) == 403
        assert await publish("invoices", ("billing", "pw")) == 201
    assert [message.value async for message in secured.admin.replay("invoices")] == [b"1"]


async def test_claim_of_a_renewal_reaches_a_node_over_tls(secured: Secured, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.client.transport.renewal_claims.NODE_S", PATIENCE_S)
    endpoint = resolve(secured.cluster.servers, tls=secured.identity("billing"))
    with pytest.raises(corgi.CorgiError, match="no identity provider"):
        await claim_renewal(endpoint, "token", b"session", b"gateway", 1)


async def test_closed_connections_leave_no_cycles_in_the_node(secured: Secured) -> None:
    """A node freezes old objects, so a cycle would stay in memory (``runtime.collector``)."""
    await secured.admin.topics.create("jobs", partitions=1, queues=True)
    await secured.admin.users.add("billing", publish="*", consume="*")
    await secured.admin.users.add("shop", publish="*")
    driver = secured.cluster.drivers[1]
    gc.collect()
    older = gc.get_objects()  # the node of an earlier test must not become garbage meanwhile
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        async with corgi.connect(secured.cluster.servers, tls=secured.identity("billing")) as mq:
            await mq.publish("jobs", b"job", key="k")
            async with mq.receiver("jobs", group="billing") as receiver:
                (await receiver.receive(1))[0].ack()
        producer = secured.producer("shop")
        assert await asyncio.to_thread(deliver, producer, "invoices", b"1") is None
        del producer
        await eventually(lambda: driver.client_limit.taken <= 1)
        await secured.admin.publish("invoices", b"2")
        gc.collect()
        kinds = {f"{type(one).__module__}.{type(one).__name__}" for one in gc.garbage}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        older.clear()
    assert not {kind for kind in kinds if kind.startswith(("corgi.server.runtime", "corgi.broker"))}


@pytest.mark.parametrize("login", ["password", "certificate", "token"])
@pytest.mark.parametrize("quota", [None, 2])
async def test_direct_publish_logs_in_and_leaves_a_quota_alone(secured: Secured, monkeypatch, login, quota) -> None:
    await secured.admin.users.add("billing", password="secret-too", publish="invoices", connections=quota)
    token = await secured.admin.tokens.create("billing")
    server_only = corgi.TLS(ca=secured.cluster.ca)
    options = {
        "password": {"tls": server_only, "user": "billing", "password": "secret-too"},
        "certificate": {"tls": secured.identity("billing")},
        "token": {"tls": server_only, "token": lambda: token.secret},
    }[login]
    direct = count_direct(monkeypatch)

    def publish() -> int:
        with corgi.connect_sync(secured.cluster.servers, **options) as mq:
            if quota is None:
                return warm_up(lambda: mq.publish("invoices", b"invoice"), direct)
            for _ in range(30):
                mq.publish("invoices", b"invoice")
            assert not direct
            with corgi.connect_sync(secured.cluster.servers, **options):
                return 30

    assert {0: await asyncio.to_thread(publish)} == await secured.admin.topics.offsets("invoices")
