"""Which certificate files a node, a client, a gateway and ``--check-config`` accept."""

import asyncio
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from certificate_support import HOUR, mount, secret
from tls_world import CLUSTER, HOST

import corgi
from corgi.base.auth.node_names import default_name
from corgi.base.errors import CorgiError
from corgi.cli.main import main
from corgi.client.transport.encryption import Encryption
from corgi.gateway import serving
from corgi.gateway.https import Https
from corgi.gateway.options import GatewayOptions
from corgi.server.assemble import Mode, check_certificate, open_folder
from corgi.server.config import check
from corgi.server.runtime.tls import NodeTls
from corgi.wire.tls import contexts
from corgi.wire.tls.certificates import Authority
from corgi.wire.tls.contexts import REST_MAX_S, Reloading, accepting_context, dialling_context
from corgi.wire.tls.layer import certificate_name
from corgi.wire.tls.options import TlsOptions
from corgi.wire.tls.verification import handshake
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

CA = Authority.create("CA")
NAME = default_name(1, CLUSTER)
BAD_DATES = {"not yet valid": {"start": HOUR}, "has expired": {"end": -HOUR / 2}}
BAD_FOR_SERVERS = BAD_DATES | {"not valid for 127.0.0.1": {"hosts": ["other.test"]}, "purpose": {"hosts": []}}


@pytest.fixture
def port() -> Iterator[int]:
    with socket.socket() as silent:
        silent.bind((HOST, 0))
        yield silent.getsockname()[1]


def test_rejected_files_are_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now, attempts = 0.0, 0

    def check_date(*_: object) -> None:
        nonlocal now, attempts
        now, attempts = now + 1, attempts + 1
        if now < 10:
            raise CorgiError("invalid-configuration", "not yet valid")

    monkeypatch.setattr(contexts, "time", SimpleNamespace(monotonic=lambda: now))
    file = tmp_path / "file"
    file.write_text("old")
    files = Reloading([str(file)], file.read_text, check_date)
    file.write_text("newer")
    assert (files.refresh(), files.refresh(), attempts) == (True, False, 1), "a slow attempt is followed by a rest"
    now += REST_MAX_S
    assert (files.refresh(), files.value, attempts) == (False, "old", 2), "the same error is not reported twice"
    now += REST_MAX_S
    assert (files.refresh(), files.value, files.error) == (True, "newer", None)
    now += REST_MAX_S
    assert (files.refresh(), attempts) == (False, 3)


@pytest.mark.parametrize("why", BAD_FOR_SERVERS)
def test_node_keeps_its_certificate_until_a_usable_one_is_mounted(tmp_path: Path, why: str) -> None:
    tls = NodeTls(TlsOptions("require", *mount(tmp_path, secret(NAME, CA))), NAME, [HOST])
    before = tls.identity
    mount(tmp_path, secret(NAME, CA, **BAD_FOR_SERVERS[why]))
    tls.refresh()
    assert (tls.identity is before, why in tls.rejected) == (True, True), tls.rejected
    ca, _, _ = mount(tmp_path, secret(NAME, Authority.create("CA")))
    tls.refresh()
    assert not tls.rejected
    handshake(tls.identity.accepting, dialling_context(ca, "", ""), HOST)


async def test_host_that_was_never_covered_only_warns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    hosts = ["a.mq.test.", "::1", "moved.test"]
    tls = NodeTls(TlsOptions("require", *mount(tmp_path, secret(NAME, CA, ["*.mq.test", "::1"]))), NAME, hosts)
    tls.start()
    tls.stop()
    assert "not valid for moved.test, so" in caplog.text
    before = tls.identity
    mount(tmp_path, secret(NAME, CA, ["a.mq.test", "::1"]))
    tls.refresh()
    assert tls.identity is not before


@pytest.mark.parametrize("why", BAD_DATES)
def test_client_keeps_its_certificate_until_a_usable_one_is_mounted(
    tmp_path: Path, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    def presented() -> str:
        encryption.wrap(SimpleNamespace(tls_failed=None), HOST)
        return certificate_name(handshake(node, encryption._context.value, HOST).getpeercert())

    node = accepting_context(*mount(tmp_path, secret("node", CA)))
    ca, cert, key = mount(tmp_path, secret("old", CA, []))
    encryption = Encryption(corgi.TLS(ca=ca, cert=cert, key=key))
    mount(tmp_path, secret("bad", CA, [], **BAD_DATES[why]))
    assert (presented(), why in caplog.text) == ("old", True)
    mount(tmp_path, secret("new", CA, []))
    assert presented() == "new"


@pytest.mark.parametrize("why", BAD_FOR_SERVERS)
def test_gateway_keeps_a_certificate_that_works(tmp_path: Path, why: str, caplog: pytest.LogCaptureFixture) -> None:
    ca, cert, key = mount(tmp_path, secret("old", CA))
    https, browser = Https(cert, key, [HOST, "*", "", "uncovered.test"]), dialling_context(ca, "", "")
    mount(tmp_path, secret("bad", CA, **BAD_FOR_SERVERS[why]))
    https.refresh()
    assert why in caplog.text
    handshake(https.context, browser, HOST)


async def test_gateway_serves_a_renewed_certificate(tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def connect(host: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        streams = await asyncio.open_connection(HOST, running.port, ssl=browser, server_hostname=host)
        opened.append(streams[1])
        return streams

    def served(writer: asyncio.StreamWriter) -> str:
        return certificate_name(writer.get_extra_info("peercert"))

    monkeypatch.setattr(serving, "CERTIFICATE_CHECK_S", 0.0)
    hosts, opened = [HOST, "mq.test"], []
    ca, cert, key = mount(tmp_path, secret("old", CA, hosts))
    browser = ssl.create_default_context(cafile=ca)
    async with serving.serve(
        GatewayOptions(f"{HOST}:{port}", certificate=Path(cert), private_key=Path(key))
    ) as running:
        try:
            reader, writer = await connect(HOST)
            assert served(writer) == "old"
            reloads = []
            monkeypatch.setattr(Https, "refresh", lambda self, real=Https.refresh: reloads.append(real(self)))
            mount(tmp_path, secret("new", CA, hosts))
            await eventually(lambda: reloads)
            assert [served((await connect(host))[1]) for host in hosts] == ["new", "new"], "without and with SNI"
            writer.write(b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n")
            assert (await reader.readline()).startswith(b"HTTP/1.1 204")
        finally:
            for one in opened:
                one.transport.abort()


def values_of(folder: Path, port: int, files: dict[str, str], **more: Any) -> dict[str, Any]:
    paths = dict(zip(("tls_ca", "tls_cert", "tls_key"), mount(folder, files), strict=True))
    return {"data": str(folder / "data"), "listen": f"{HOST}:{port}", **paths, **more}


@pytest.mark.parametrize("entry", [("--node", "1"), ("--join", "SEED"), ("--processes", "2")])
def test_check_config_verifies_the_certificate(
    tmp_path: Path, port: int, entry: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    for why, flaw in {**BAD_FOR_SERVERS, "": {}}.items():
        values = values_of(tmp_path, port, secret(NAME, CA, **flaw))
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in values.items()]
        code = main(["server", "--check-config", *flags, *[one.replace("SEED", f"{HOST}:{port}") for one in entry]])
        assert (code, why in capsys.readouterr().err) == (2 if why else 0, True), why


def test_check_covers_the_kafka_hosts(tmp_path: Path, port: int) -> None:
    members = [{"node": 1, "address": f"{HOST}:{port}", "kafka": "kafka.test:1"}]
    values = values_of(tmp_path, port, secret(NAME, CA), node=1, members=members, kafka_listen=f"{HOST}:1")
    with pytest.raises(CorgiError, match=r"not valid for kafka\.test, so"):
        check_certificate(check(values))


def test_check_takes_the_cluster_id_from_the_data_folder(tmp_path: Path, port: int) -> None:
    values = values_of(tmp_path, port, secret(NAME, CA), node=1)
    open_folder(check(values | {"cluster_id": CLUSTER.hex()}), Mode.BOOTSTRAP, 1 << 20).close()
    check_certificate(check(values))
    mount(tmp_path, secret(default_name(2, CLUSTER), CA))
    with pytest.raises(CorgiError, match="needs one named"):
        check_certificate(check(values))


async def test_hung_certificate_files_do_not_block_the_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tls = NodeTls(TlsOptions("require", *mount(tmp_path, secret(NAME, CA))), NAME, [HOST])
    answers, readers = threading.Event(), []

    def hang() -> list:
        readers.append(threading.current_thread())
        answers.wait(PATIENCE_S)
        return []

    monkeypatch.setattr("corgi.server.runtime.tls.CHECK_S", 0.001)
    monkeypatch.setattr(tls._files, "_read_versions", hang)
    tls.start()
    await eventually(lambda: readers and tls._files_hang)
    tls.refresh()
    tls.stop()
    answers.set()
    assert len(readers) == 1
    assert readers[0] is not threading.current_thread()
