"""TLS on a node's ports: who can connect, what the others are told, and what they can cost."""

import asyncio
import contextlib
import os
import ssl
import tracemalloc
from datetime import timedelta
from pathlib import Path

import pytest
from confluent_kafka import KafkaException, Producer
from tls_world import HOST, first_error, make_authority, tls_cluster

import corgi
from corgi.base.cluster.address import parse_address
from corgi.base.limits import KIB, MIB
from corgi.client.admin.health import check_health
from corgi.server.metrics import MetricsServer
from corgi.server.runtime import listening, net, tls
from corgi.server.runtime.platform import raise_file_limit
from corgi.server.samples import samples
from corgi.wire.client_session import CallerSession
from corgi.wire.messages import Status
from corgi.wire.receiver import Scratch
from corgi.wire.tls.contexts import dialling_context
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


def client_hello(context: ssl.SSLContext) -> bytes:
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=HOST).do_handshake()
    return outgoing.read()


async def test_large_messages_cross_tls_unchanged(tmp_path: Path) -> None:
    values = [os.urandom(size) for size in (1, 16 * KIB, 300 * KIB, 900 * KIB) * 8]
    async with tls_cluster(tmp_path) as cluster, cluster.connect() as mq:
        await mq.topics.create("t", partitions=1)
        await asyncio.gather(*[mq.publish("t", value) for value in values])
        async with mq.subscribe("t", start="earliest") as messages:
            assert [(await anext(aiter(messages))).value for _ in values] == values
        assert [(one.mode, one.plaintext_peers, one.plaintext_clients) for one in await mq.nodes.tls()] == [
            ("require", (), 0)
        ] * 3


async def test_each_mistake_of_a_client_has_its_own_error(tmp_path: Path) -> None:
    other = make_authority(tmp_path / "other").path / "admin"
    async with tls_cluster(tmp_path, 1) as cluster:
        foreign = corgi.TLS(ca=cluster.ca, cert=other / "client.crt", key=other / "client.key")
        for settings, code, text in [
            (None, "tls-required", "only TLS"),
            (corgi.TLS(ca=other / "ca.crt"), "tls-failed", "certificate is not valid"),
            (corgi.TLS(ca=cluster.ca, server_name="elsewhere"), "tls-failed", "Hostname mismatch"),
            (foreign, "tls-failed", "refused this certificate: unknown ca"),
            (corgi.TLS(ca=tmp_path / "missing"), "invalid-configuration", "missing cannot be used"),
        ]:
            with pytest.raises(corgi.CorgiError, match=text) as raised:
                await corgi.connect(cluster.servers, tls=settings)
            assert raised.value.code == code
        await cluster.stop(1)
        await cluster.start(1, tls_mode="off")
        with pytest.raises(corgi.CorgiError, match="did not answer with TLS"):
            await cluster.connect()


async def test_a_tls_client_that_never_reads_is_cut_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(net, "STALL_S", 0.5)
    async with tls_cluster(tmp_path, 1) as cluster, cluster.dial(1, cluster.context(None)) as (_, writer):
        listener, session, largest = cluster.drivers[1].listener, CallerSession(Scratch()), 0
        assert listener is not None
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        session.hello()
        for _ in range(60_000):
            session.request(Status())
        writer.writelines(session.outbox.take())

        def cut_off() -> bool:
            nonlocal largest
            largest = max(largest, listener.output_bytes())
            return listener.cut_off == 1 and not listener.connections

        await eventually(cut_off)
        assert MIB < largest < 16 * MIB, "unsent TLS output is counted, and pauses the client"


@pytest.mark.parametrize("port", ["listen", "kafka_listen"])
async def test_failed_and_silent_handshakes_leave_nothing_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, port: str
) -> None:
    monkeypatch.setattr(tls, "HANDSHAKE_S", 0.2)
    monkeypatch.setattr(tls, "CHECK_S", 0.05)
    async with tls_cluster(tmp_path, 1, kafka_listen=...) as cluster:
        driver, hello = cluster.drivers[1], client_hello(cluster.context(None))
        endless = (
            b"\x16\x03\x01\x40\x00\x01\x01\xff\xff".ljust(5 + 16 * KIB)
            + (b"\x16\x03\x01\x40\x00".ljust(5 + 16 * KIB)) * 5
        )
        inputs = [
            b"",
            hello[:1],
            hello[:50],
            hello,
            hello + hello,
            b"\x16" + bytes(99),
            hello + b"\x17\x03\x03\0\x20" + bytes(32),
            endless,
        ]
        for data in inputs:
            reader, writer = await asyncio.open_connection(*parse_address(getattr(cluster.configs[1], port)))
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                writer.write(data)
                await asyncio.wait_for(reader.read(), PATIENCE_S)
        assert driver.listener is not None
        await eventually(lambda: not (driver.tls.pending or driver.kafka.connections() or driver.listener.connections))
        assert (driver.tls.handshakes, driver.tls.failures) == (0, len(inputs))


async def test_a_handshake_does_not_time_out_while_it_waits_for_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module, name in ((tls, "CHECK_S"), (listening, "SWEEP_S")):
        monkeypatch.setattr(module, name, 0.01)
    async with tls_cluster(tmp_path, 1) as cluster, contextlib.AsyncExitStack() as stack:
        driver, address = cluster.drivers[1], parse_address(cluster.configs[1].listen)
        with monkeypatch.context() as backlog:
            backlog.setattr(driver.tls._queue, "_schedule", lambda: None)
            opening = asyncio.ensure_future(asyncio.open_connection(*address, ssl=cluster.context(None)))
            await eventually(lambda: any(one.queued for one in driver.tls._pending.values()))
            backlog.setattr(tls, "HANDSHAKE_S", 0.0)
            backlog.setattr(net, "HELLO_S", 0.0)
            reader, silent = await asyncio.open_connection(*address)
            stack.callback(silent.transport.abort)
            with contextlib.suppress(ConnectionError):
                await reader.read()  # a deadline has been enforced
        driver.tls._queue._schedule()
        _, writer = await opening
        stack.callback(writer.transport.abort)
        await eventually(lambda: driver.tls.handshakes == 1)


@pytest.mark.parametrize("port", ["listen", "kafka_listen"])
async def test_a_thousand_slow_strangers_use_bounded_memory_and_block_nobody(
    tmp_path: Path, port: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for deadline in ("tls.HANDSHAKE_S", "tls.BACKLOG_S", "net.HELLO_S", "kafka.LOGIN_S"):  # a busy machine is slow
        monkeypatch.setattr(f"corgi.server.runtime.{deadline}", 600.0)
    raise_file_limit()
    async with tls_cluster(tmp_path, 1, kafka_listen=...) as cluster:
        driver, half = cluster.drivers[1], client_hello(cluster.context(None))[:100]
        address = parse_address(getattr(cluster.configs[1], port))
        with contextlib.ExitStack() as stack:
            tracemalloc.start()
            stack.callback(tracemalloc.stop)
            for _ in range(1000):
                _, writer = await asyncio.open_connection(*address)
                stack.callback(lambda kept: kept.transport.abort(), writer)  # a collected writer closes its socket
                writer.write(half)
            async with cluster.connect() as mq:
                await mq.topics.create("t")
            assert driver.tls.pending >= 900
            assert tracemalloc.get_traced_memory()[0] < 1000 * 24 * KIB, "for both ends, without OpenSSL's buffers"
        await eventually(lambda: not driver.tls.pending)


async def test_the_first_frame_is_limited_inside_tls_too(tmp_path: Path) -> None:
    async with tls_cluster(tmp_path, 1) as cluster, cluster.dial(1, cluster.context("admin")) as (reader, writer):
        writer.write((5 * KIB).to_bytes(4) + bytes(600 * KIB))
        error = await first_error(reader)
        assert error is not None
        assert error.code == "frame-too-large"


async def test_kafka_clients_need_tls_too(tmp_path: Path) -> None:
    def publish(**settings: str) -> int:
        producer = Producer({"bootstrap.servers": cluster.configs[1].kafka_listen, "log_level": 0, **settings})
        producer.list_topics("t", PATIENCE_S if settings else 0.5)
        producer.produce("t", b"value")
        return int(producer.flush(PATIENCE_S))

    async with tls_cluster(tmp_path, 1, kafka_listen=...) as cluster, cluster.connect() as mq:
        await mq.topics.create("t", partitions=1)
        with pytest.raises(KafkaException):
            await asyncio.to_thread(publish)
        assert cluster.drivers[1].kafka.statistics()[0][1].refused
        assert not await asyncio.to_thread(publish, **{"security.protocol": "ssl", "ssl.ca.location": cluster.ca})
        assert (await mq.publish("t", b"second")).offset == 1


async def test_metrics_need_tls_and_both_they_and_the_status_warn_of_expiry(tmp_path: Path) -> None:
    async def get(path: str, context: ssl.SSLContext | None) -> str:
        reader, writer = await asyncio.open_connection(*address, ssl=context)
        with contextlib.closing(writer):
            writer.write(f"GET {path} HTTP/1.1\r\n\r\n".encode())
            return (await reader.read()).decode()

    async with tls_cluster(tmp_path, 1) as cluster, cluster.connect() as mq:
        driver, address = cluster.drivers[1], parse_address(cluster.free_address())
        assert not (await check_health(mq))["warnings"]
        cluster.pki.renew(timedelta(days=10))
        before = driver.tls.identity
        cluster.install(1)
        await eventually(lambda: driver.tls.identity is not before)
        assert (await check_health(mq))["warnings"] == [
            "the certificate of node 1 expires in 10 d: corgi cluster tls renew"
        ]
        server = MetricsServer(lambda: samples(driver), probes={"/livez": list}, tls=driver.tls)
        await server.listen(address)
        try:
            assert (await get("/livez", None)).startswith("HTTP/1.1 200")
            assert (await get("/metrics", None)).endswith("use https\n")
            text = await get("/metrics", dialling_context(cluster.ca, "", ""))
        finally:
            await server.close()
        valid_s = float(text.partition("\ncorgi_tls_certificate_valid_seconds ")[2].split()[0])
        assert 9 * 86_400 < valid_s <= 10 * 86_400
