"""The unit, the image and the Compose file, checked by their own tools and run as real nodes, without containers."""

import contextlib
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from chart_support import DEPLOY, ROOT, tool
from pod_sandbox import SOURCE, Mount, Network, Sandbox
from small_docker import compose_services

import corgi
from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from corgi.server.cluster_folder import ClusterFolder
from corgi.server.ports import reserve_free
from corgi.server.systemd import unit_text
from corgi.wire.tls.certificates import hosts_of, read_certificates

pytestmark = [pytest.mark.long, pytest.mark.real_processes]

CORGI = (sys.executable, "-m", "corgi")
PASSWORD = "a password for the test"


def initialize(folder: Path, port: int) -> Path:
    """Create the files of a secure single-node cluster, and return the node's folder."""
    options = (f"--dir={folder}", f"--data={folder / 'data'}", "--kafka-port=0", "--metrics-port=0")
    assert main(["cluster", "init", f"--nodes=127.0.0.1:{port}", *options]) == 0
    return folder / "127.0.0.1"


@contextlib.contextmanager
def running(arguments: Sequence[str], environment: dict[str, str]) -> Iterator[None]:
    words = [*CORGI, *arguments, "--output", "json"]
    with subprocess.Popen(words, env=os.environ | environment, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout is not None
            assert node.stdout.readline(), "the node did not start"
            yield
        finally:
            node.terminate()
    assert node.returncode == 0


@pytest.mark.integration("systemd")
def test_the_unit_is_valid_and_hardened(tmp_path: Path) -> None:
    assert (DEPLOY / "systemd" / "corgi.service").read_text() == unit_text()
    unit = tmp_path / "corgi.service"
    unit.write_text(unit_text([sys.executable, "-m", "corgi", "server", "--config", "/etc/a b/100%.toml"]))
    tool("systemd-analyze", "verify", "--recursive-errors=no", unit)
    tool("systemd-analyze", "security", "--offline=true", "--threshold=20", DEPLOY / "systemd" / "corgi.service")


def test_a_generated_unit_reads_variables_beside_its_configuration(tmp_path: Path) -> None:
    options = (f"--dir={tmp_path / 'cluster'}", "--config-dir=/opt/mq", "--data=/data/mq")
    assert main(["cluster", "init", "--nodes=a.example", *options]) == 0
    lines = (tmp_path / "cluster" / "a.example" / "corgi.service").read_text().splitlines()
    assert "EnvironmentFile=-/opt/mq/corgi.env" in lines
    writable = [line.partition("=")[2] for line in lines if line.startswith("ReadWritePaths=")]
    assert writable == ["/data/mq", "-/srv/corgi-objects"]


def test_a_gateways_certificate_is_renewed_with_its_hosts(tmp_path: Path) -> None:
    initialize(tmp_path / "cluster", 7450)
    ca, path = f"--ca={tmp_path / 'cluster'}", tmp_path / "cluster" / "gateway" / "https.crt"
    assert main(["cluster", "tls", "gateway", "--host=not a host", ca]) == Exit.USAGE
    assert main(["cluster", "tls", "gateway", "--host=mq.example", "--host=192.0.2.1", ca]) == 0
    (first,) = read_certificates(path)
    ClusterFolder(tmp_path / "cluster").renew()
    (renewed,) = read_certificates(path)
    assert renewed != first
    assert list(hosts_of(renewed)) == ["mq.example", "192.0.2.1"]


def test_the_image_copies_files_that_exist() -> None:
    copies = re.findall(r"^COPY (?!--)(.+) \S+$", (DEPLOY / "Containerfile").read_text(), re.MULTILINE)
    sources = {source for line in copies for source in line.split()}
    assert sources == set(re.findall(r"^!(.+)$", (DEPLOY / "Containerfile.dockerignore").read_text(), re.MULTILINE))
    assert all((ROOT / source).exists() for source in sources)


@pytest.mark.integration("user-namespaces")
def test_the_images_default_command_runs_a_node(tmp_path: Path) -> None:
    lines = dict(re.findall(r"^(ENV|CMD|VOLUME) (.+)$", (DEPLOY / "Containerfile").read_text(), re.MULTILINE))
    environment = dict(re.findall(r"(CORGI_\w+)=(\S+)", lines["ENV"])) | {"PYTHONPATH": str(SOURCE)}
    words, mounts = [*CORGI, *json.loads(lines["CMD"]), "-o", "json"], [Mount(tmp_path, lines["VOLUME"], False)]
    with (
        contextlib.closing(Network(tmp_path / "network")) as network,
        contextlib.closing(Sandbox(network)) as sandbox,
        (tmp_path / "log").open("wb") as log,
        sandbox.start(words, environment, mounts, log, stdout=subprocess.PIPE) as node,
    ):
        assert node.stdout is not None
        ready = node.stdout.readline()
        node.terminate()
    assert ready, (tmp_path / "log").read_text()
    assert (json.loads(ready)["node"], json.loads(ready)["native"]) == (1, "127.0.0.1:7450")


@pytest.mark.parametrize("setting", ["--listen=127.0.0.1:1", "--members=1=127.0.0.1:1", f"--cluster-id={'c0' * 16}"])
def test_a_configured_node_gets_no_default_id(setting: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A node that joined has no id in its configuration, and must not found a cluster when its disk is lost."""
    assert main(["server", "--bootstrap-if-empty", f"--data={tmp_path}", setting, "--check-config"]) == Exit.USAGE
    expected = "'node' is missing" if "members" in setting else "has no node id"
    assert expected in capsys.readouterr().err


@pytest.mark.integration("docker-compose")
def test_plain_compose_file_binds_no_port_and_keeps_the_members() -> None:
    for service in compose_services().values():
        assert "ports" not in service
        assert sorted(service["environment"]) == ["CORGI_DATA", "CORGI_LISTEN", "CORGI_METRICS_LISTEN"]
        assert service["environment"]["CORGI_METRICS_LISTEN"] == "127.0.0.1:9450"


@pytest.mark.integration("docker-compose")
def test_compose_restarts_with_the_daemon_and_mounts_no_ca_key(tmp_path: Path) -> None:
    for folder, environment in ((DEPLOY / "cluster", {}), (tmp_path, {"CLUSTER_DIR": str(tmp_path)})):
        services = compose_services(**environment)
        assert sorted(services) == ["corgi-1", "corgi-2", "corgi-3"]
        for name, service in services.items():
            assert service["restart"] == "unless-stopped"
            assert [one["source"] for one in service["volumes"]] == [str(folder / name), f"data-{name[-1]}"]


@pytest.mark.integration("git")
def test_git_ignores_a_clusters_keys(tmp_path: Path) -> None:
    tool("git", "init", tmp_path)
    initialize(tmp_path / "cluster", 7450)
    assert tool("git", "-C", tmp_path, "status", "--porcelain") == ""


@pytest.mark.integration("docker-compose")
def test_a_restore_of_a_compose_node_needs_a_confirmation_of_its_tokens(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    service = compose_services()["corgi-1"]
    with reserve_free(2) as reserved:
        address, store = f"127.0.0.1:{reserved.ports[0]}", str(tmp_path / "store")
        old, new = (initialize(tmp_path / name, reserved.ports[0]) for name in ("old", "new"))

    def container(folder: Path) -> tuple[list[str], dict[str, str]]:
        moved = {"CORGI_LISTEN": address, "CORGI_METRICS_LISTEN": f"127.0.0.1:{reserved.ports[1]}"}
        moved |= {"CORGI_MEMBERS": "", "CORGI_KAFKA_LISTEN": ""}
        environment = service["environment"] | moved | {"CORGI_DATA": str(folder.parent / "data")}
        return [word.replace("/etc/corgi", str(folder)) for word in service["command"]], environment

    with running(*container(old)), corgi.connect_sync(profile=old.parent / "admin") as mq:
        mq.topics.create("orders")
        mq.users.add("billing", password=PASSWORD, publish=["orders"], monitor=True)
        mq.publish("orders", b"first")
        token = mq.tokens.create(user="billing")
        login = (f"--cluster={address}", f"--tls-ca={old / 'ca.crt'}", "--user=billing", f"--password={PASSWORD}")
        assert main(["backup", store, *login]) != 0
        assert "permission-denied" in capsys.readouterr().err
        assert main(["backup", store, "--max-pause=2000", f"--profile={old.parent / 'admin'}"]) == 0
        mq.tokens.revoke(token.id)
    assert main(["backup", "restore", store, f"--config={new / 'corgi.toml'}"]) == 0
    with running(*container(new)), corgi.connect_sync(profile=new.parent / "admin") as admin:
        admin.tokens.confirm()
        with corgi.connect_sync(address, tls=corgi.TLS(ca=new / "ca.crt"), token=token.secret) as mq:
            assert mq.publish("orders", b"second").offset == 1
