"""TLS between nodes: which certificates make a peer, joins, certificate rotation and migration."""

import asyncio
import json
import shutil
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from certificate_support import secret
from tls_world import HOST, TlsCluster, steady_load, tls_cluster

import corgi
from corgi.base.errors import CorgiError
from corgi.broker.node.probes import unsafe_to_stop_reasons
from corgi.cli.main import main
from corgi.client.admin.tls_report import MODES, check_tls
from corgi.server.join_request import send_join
from corgi.server.local import wait_for_moves
from corgi.server.runtime import tls
from corgi.server.runtime.folder import joined
from corgi.wire.node_messages import JoinCluster
from corgi.wire.tls.certificates import Authority, name_of, read_certificates
from corgi.wire.tls.options import TlsOptions
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

FILES = {"ca": "ca.crt", "cert": "node.crt", "key": "node.key"}


@pytest.fixture(autouse=True)
def _quick_reloads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls, "CHECK_S", 0.05)


def files_of(values: dict[str, Any]) -> TlsOptions:
    return TlsOptions("require", values["tls_ca"], values["tls_cert"], values["tls_key"])


async def remove(cluster: TlsCluster, mq: corgi.Corgi, node: int) -> None:
    await mq.nodes.drain(node)
    await wait_for_moves(mq, PATIENCE_S)
    await mq.nodes.remove(node, force=True)
    await eventually(
        lambda: all(node not in one.peers.options.members for n, one in cluster.drivers.items() if n != node)
    )


@pytest.mark.parametrize("purpose", ["data", "knock"])
async def test_only_a_members_own_certificate_makes_it_a_peer(tmp_path: Path, purpose: str) -> None:
    async with tls_cluster(tmp_path) as cluster:
        cluster.invite("unused")
        await cluster.stop(3)
        for claimed in (3, 9):
            for folder in (None, "admin", "node-2", "unused"):
                assert await cluster.greet_as(claimed, 1, cluster.context(folder), purpose) == "certificate-refused"
        assert await cluster.greet_as(3, 1, None, purpose) == "tls-required"
        assert await cluster.greet_as(3, 1, cluster.context("node-3"), purpose) == "accepted"


async def test_a_dialled_node_must_have_its_own_certificate(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    received = []

    async def impostor(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            received.append(await reader.read())
        finally:
            writer.transport.abort()

    async with tls_cluster(tmp_path) as cluster:
        identity = cluster.drivers[2].tls.identity
        assert identity is not None
        await cluster.stop(2, 3, timeout_s=0.0)
        async with await asyncio.start_server(impostor, HOST, cluster.ports[3], ssl=identity.accepting):
            await eventually(lambda: "node 3 must have a certificate named" in caplog.text)
        assert not any(received)
        assert not any(link.data for link in cluster.drivers[1].peers.statistics())


@pytest.mark.parametrize("mode", ["off", "require"])
async def test_a_repeated_join_needs_the_same_token_and_certificate(tmp_path: Path, mode: str) -> None:
    async with tls_cluster(tmp_path, 1, tls_mode=mode) as cluster:
        own, other = [files_of(cluster.invite(name)) if mode != "off" else TlsOptions() for name in ("own", "other")]
        async with corgi.connect(cluster.servers, tls=corgi.TLS(ca=cluster.ca) if mode != "off" else None) as mq:
            token = await mq.nodes.invite()
        place = (HOST, int(cluster.free_address().rpartition(":")[2]))

        async def ask(token: str, files: TlsOptions, disk: bytes = b"d" * 16) -> int:
            return (await send_join(cluster.servers, JoinCluster(token, disk, place, place), files)).node

        if mode != "off":
            with pytest.raises(CorgiError, match="needs a certificate"):
                await ask(token, TlsOptions("require", cluster.ca))
        assert await ask(token, own) == await ask(token, own) == 2
        for wrong, disk in (("wrong", b"d" * 16), (token, b"e" * 16)):
            with pytest.raises(CorgiError, match="join token is unknown") as raised:
                await ask(wrong, own, disk)
            assert raised.value.code == "authentication-failed"
            assert raised.value.hint.startswith("create a new join token with: corgi node invite")
        if mode != "off":
            with pytest.raises(CorgiError, match="node 2 must have a certificate named"):
                await ask(token, other)


async def test_the_name_of_a_removed_node_stays_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with tls_cluster(tmp_path) as cluster, cluster.connect() as mq:
        values = cluster.invite("fourth")
        assert await cluster.join(values, await mq.nodes.invite()) == 4
        await cluster.start(4)
        await cluster.linked()
        await remove(cluster, mq, 4)
        await eventually(lambda: cluster.drivers[4].peers.removed)
        await cluster.stop(4)
        del cluster.ports[4]
        shutil.rmtree(values["data"])
        with pytest.raises(CorgiError, match="belongs to node 4, which was removed"):
            await cluster.join(values, await mq.nodes.invite())
        assert joined(Path(values["data"])) is None
        cluster.invite("pending")
        renew = ["cluster", "tls", "renew", "--ca", str(cluster.pki.path), "--cluster", cluster.servers, "-o", "json"]
        assert await asyncio.to_thread(main, renew) == 0
        renewed = {Path(one["file"]).parent.name for one in json.loads(capsys.readouterr().out)}
        assert renewed == {"admin", "node-1", "node-2", "node-3", "pending"}
        await cluster.stop(1, 2, 3, timeout_s=0.0)
        await cluster.start(1)  # alone, so it would believe the knock of an invited node
        assert await cluster.greet_as(4, 1, cluster.context("fourth"), "knock") == "node-removed"
        assert await cluster.greet_as(9, 1, cluster.context("fourth"), "knock") == "certificate-refused"
        assert await cluster.greet_as(9, 1, cluster.context("admin"), "knock") == "certificate-refused"


async def test_a_node_that_missed_a_join_learns_of_it_from_the_new_node(tmp_path: Path) -> None:
    async with tls_cluster(tmp_path) as cluster:
        await cluster.stop(1)
        async with cluster.connect() as mq:
            await cluster.join(cluster.invite("fourth"), await mq.nodes.invite())
        await cluster.stop(2, 3, timeout_s=0.0)
        await cluster.start(1, 4)
        await cluster.linked()


@pytest.mark.smoke("tls")
async def test_the_ca_is_rotated_under_load_without_a_restart(tmp_path: Path) -> None:
    async def guard() -> int:
        words = ["cluster", "tls", "--ca", str(cluster.pki.path), "--profile", str(profile), "-c", cluster.servers]
        return await asyncio.to_thread(main, words)

    async def install_everywhere() -> None:
        for node, driver in cluster.drivers.items():
            assert await guard() == 3
            before = driver.tls.identity
            cluster.install(node)
            await eventually(lambda: driver.tls.identity is not before and not driver.tls.rejected)  # noqa: B023
            assert driver.listener is not None
            for connection in [*driver.listener.connections, *(end.connection for end in driver.peers._ends)]:
                connection.abort()  # so that every link needs a handshake in this mixed state
            await progress()
            await cluster.linked()

    async with tls_cluster(tmp_path) as cluster, cluster.connect() as mq, steady_load(mq, "t") as progress:
        profile = tmp_path / "operator"
        shutil.copytree(cluster.pki.path / "admin", profile)
        old, old_issuer = cluster.context("admin"), (await mq.nodes.tls())[0].issuer
        for step in (cluster.pki.add_ca, cluster.pki.renew, cluster.pki.drop_old_cas):
            step()
            if step != cluster.pki.drop_old_cas:  # it keeps trusting both CAs
                shutil.copytree(cluster.pki.path / "admin", profile, dirs_exist_ok=True)
            await install_everywhere()
            assert await guard() == 0
        report = await check_tls(mq)
        assert (report["problems"], report["next"]) == ([], "all connections use TLS")
        assert all(node["trusted"] == (node["issuer"],) != (old_issuer,) for node in report["nodes"])
        old.load_verify_locations(cluster.ca)
        with pytest.raises(OSError, match="unknown ca"):
            await cluster.greet_as(2, 1, old)


@pytest.mark.parametrize("damage", ["truncated", "missing", "another node's"])
async def test_a_bad_file_keeps_the_old_certificate(tmp_path: Path, damage: str) -> None:
    async with tls_cluster(tmp_path, 2) as cluster:
        driver, file = cluster.drivers[1], tmp_path / "node-1" / "node.crt"
        if damage == "truncated":
            file.write_bytes(file.read_bytes()[:200])
        elif damage == "missing":
            file.unlink()
        else:
            shutil.copytree(cluster.pki.path / "node-2", file.parent, dirs_exist_ok=True)
        await eventually(lambda: driver.tls.rejected)
        async with cluster.connect() as mq:
            (problem,) = (await check_tls(mq))["problems"]
            assert problem.startswith("node 1 still uses its previous certificates")
            for reasons in ((await mq.nodes.safe_to_stop(1)).reasons, unsafe_to_stop_reasons(driver.node)):
                assert reasons[-1].startswith("node 1 has rejected its certificate files")
        cluster.install(1)
        await eventually(lambda: not driver.tls.rejected)


async def test_stop_check_sees_new_files_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def certificate_reasons() -> list[str]:
        return [why for why in (await mq.nodes.safe_to_stop(1)).reasons if not why.startswith("Paxos")]

    monkeypatch.setattr(tls, "CHECK_S", 3600)
    async with tls_cluster(tmp_path, 2) as cluster, cluster.connect() as mq:
        assert await certificate_reasons() == []
        old = (tmp_path / "node-1" / "ca.crt").read_text()
        twin = Authority.create(name_of(read_certificates(cluster.ca)[0]))
        for name, text in secret(cluster.drivers[1].tls.identity.name, twin, trusted=old).items():
            (tmp_path / "node-1" / name.replace("tls", "node")).write_text(text)
        (reason,) = await certificate_reasons()
        (problem,) = (await check_tls(mq))["problems"]
        assert reason == f"node 1 could not reconnect to node 2: {problem}"
        assert problem.endswith("the CA of node 1; it trusts a CA with that name but another key")

        cluster.pki.renew(timedelta(minutes=4))
        cluster.install(1)
        (reason,) = await certificate_reasons()
        assert "expires within 5 minutes" in reason
        assert unsafe_to_stop_reasons(cluster.drivers[1].node)[-1] == reason


@pytest.mark.extended
async def test_every_mix_of_adjacent_modes_works_under_load_forwards_and_back(tmp_path: Path) -> None:
    async def step(mq: corgi.Corgi, topic: str, *modes: str) -> None:
        async with steady_load(mq, topic) as progress:
            for mode in modes:
                for node in (2, 1, 3):  # each node dials a neighbour in the old mode, and is dialled by one
                    await cluster.stop(node)
                    await cluster.start(node, tls_mode=mode)
                    await cluster.linked()
                    await progress()
                plaintext = [bool(one.peers.plaintext_peers()) for one in cluster.drivers.values()]
                assert plaintext == [mode in MODES[:2]] * 3

    async with tls_cluster(tmp_path, tls_mode="off") as cluster:
        async with corgi.connect(cluster.servers) as mq:
            await step(mq, "a", "allow", "prefer")
            assert (await check_tls(mq))["next"].endswith(f"plaintext connections remain from {HOST}")
        async with cluster.connect() as mq:
            await step(mq, "b", "require", "prefer")
        async with corgi.connect(cluster.servers) as mq:
            await step(mq, "c", "allow", "off")


async def test_the_commands_lead_a_plaintext_cluster_to_tls(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def command(*words: str) -> tuple[int, Any]:
        code = await asyncio.to_thread(main, [*words, "--cluster", cluster.servers, "--output", "json"])
        return code, json.loads(capsys.readouterr().out or "null")

    async def restart(node: int, mode: str) -> None:
        await cluster.stop(node, timeout_s=0.0)
        await cluster.start(node, tls_mode=mode, **files)

    issued = tmp_path / "issued"
    files = {f"tls_{key}": f"{issued}/node-{{node}}/{name}" for key, name in FILES.items()}
    async with tls_cluster(tmp_path, 2, tls_mode="off") as cluster:
        assert "corgi cluster tls init" in (await command("cluster", "tls"))[1]["next"]
        assert (await command("cluster", "tls", "init", "--dir", str(issued)))[0] == 0
        await restart(1, "allow")
        await cluster.linked()
        assert (await command("cluster", "tls"))[1]["next"].startswith('next: restart node 2 with tls_mode = "allow"')
        await restart(1, "prefer")
        code, report = await command("cluster", "tls")
        assert (code, report["problems"]) == (3, ["node 2 in mode off cannot work with node 1 in mode prefer"])
        assert not cluster.drivers[1].peers.statistics()[0].data, "there is no fallback to plaintext"
        await restart(1, "require")
        await restart(2, "require")
        await cluster.linked()
        assert await command("cluster", "tls") == (4, None)
        _, report = await command("--profile", str(issued / "admin"), "cluster", "tls")
        assert report["next"] == "all connections use TLS"
