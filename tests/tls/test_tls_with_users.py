"""TLS and required authentication together, through the Kafka port and the gateway."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest
from confluent_kafka import KafkaError, Producer
from tls_world import PATIENCE_S, TlsCluster, tls_cluster

import corgi
from corgi.gateway.options import GatewayOptions
from corgi.gateway.serving import serve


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
