"""The files in deploy/, checked by their own tools and run as real nodes, as far as possible without containers."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

import corgi
from corgi.server.ports import reserve_free
from corgi.server.systemd import unit_text

pytestmark = pytest.mark.real_processes

DEPLOY = Path(__file__).parents[2] / "deploy"
CHART = DEPLOY / "helm" / "corgi"
CORGI = (sys.executable, "-m", "corgi")
CLUSTER_ID = "c0" * 16
PASSWORD = "a password for the test"


def tool(name: str, *arguments: object, stdin: str = "", **environment: str) -> str:
    """Run a program and return its output. Skip the test if it is not installed."""
    program = shutil.which(name)
    if program is None:
        pytest.skip(f"needs {name}")
    words = [program, *map(str, arguments)]
    done = subprocess.run(words, input=stdin, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def rendered(*settings: str) -> dict[str, Any]:
    text = tool("helm", "template", "corgi", CHART, "--kube-version=1.31.0", *(f"--set={one}" for one in settings))
    return {document["kind"]: document for document in yaml.safe_load_all(text) if document}


def environment_of(container: dict[str, Any], folder: Path, ports: Sequence[int]) -> dict[str, str]:
    """Return the environment of pod 1, with its mounts in ``folder`` and its listeners on the loopback."""
    text = json.dumps({entry["name"]: entry.get("value", "1") for entry in container["env"]})
    text = re.sub(r"(corgi-1\.corgi\.default\.svc\.cluster\.local|0\.0\.0\.0):7450", f"127.0.0.1:{ports[0]}", text)
    text = text.replace("0.0.0.0:9450", f"127.0.0.1:{ports[1]}").replace("$(CORGI_NODE)", "1")
    return dict(json.loads(text.replace("/var/lib/corgi", str(folder)).replace("/etc/corgi", str(folder))))


def initialized(folder: Path, port: int) -> str:
    """Create the files of a secure single-node cluster, and return its id."""
    words = ("cluster", "init", f"--nodes=127.0.0.1:{port}", f"--dir={folder}", "--kafka-port=0", "--output=json")
    return str(json.loads(tool(*CORGI, *words))["cluster"])


def compose_services() -> dict[str, Any]:
    text = tool("docker-compose", "-f", DEPLOY / "compose.yaml", "config", "--format", "json", OWNER="1000")
    return dict(json.loads(text)["services"])


def free_ports() -> Sequence[int]:
    reserved = reserve_free(2)
    reserved.release()
    return reserved.ports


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


def get(url: str, context: ssl.SSLContext | None = None) -> str:
    handlers = (urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    with urllib.request.build_opener(*handlers).open(url, timeout=30) as response:
        return str(response.read().decode())


def test_the_unit_is_valid_and_hardened(tmp_path: Path) -> None:
    assert (DEPLOY / "systemd" / "corgi.service").read_text() == unit_text()
    unit = tmp_path / "corgi.service"
    unit.write_text(unit_text([sys.executable, "-m", "corgi", "server", "--config", "/etc/a b/100%.toml"]))
    tool("systemd-analyze", "verify", "--recursive-errors=no", unit)
    tool("systemd-analyze", "security", "--offline=true", "--threshold=20", DEPLOY / "systemd" / "corgi.service")


def test_the_image_copies_files_that_exist() -> None:
    copies = re.findall(r"^COPY (?!--)(.+) \S+$", (DEPLOY / "Containerfile").read_text(), re.MULTILINE)
    sources = {source for line in copies for source in line.split()}
    assert sources == set(re.findall(r"^!(.+)$", (DEPLOY / "Containerfile.dockerignore").read_text(), re.MULTILINE))
    assert all((DEPLOY.parent / source).exists() for source in sources)


def test_the_chart_is_valid_and_secure_by_default() -> None:
    settings = (f"clusterId={CLUSTER_ID}", "tls.secretName=tls")
    tool("helm", "lint", "--strict", CHART, "--kube-version=1.31.0", *(f"--set={one}" for one in settings))
    documents = rendered(*settings, "config.tail_bytes=33554432")
    selector = documents["StatefulSet"]["spec"]["template"]["metadata"]["labels"]
    assert documents["PodDisruptionBudget"]["spec"]["selector"]["matchLabels"] == selector
    assert documents["Service"]["spec"]["selector"] == selector
    [container] = documents["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    assert {"name": "CORGI_TAIL_BYTES", "value": "33554432"} in container["env"]
    with pytest.raises(AssertionError, match=r"tls\.secretName"):
        rendered(settings[0])


def test_a_pod_serves_its_probes_and_metrics(tmp_path: Path) -> None:
    async def use(address: str) -> None:
        async with corgi.connect(address) as mq:
            await mq.topics.create("orders")
            await mq.publish("orders", b"one")

    ports, plain = free_ports(), ("nodes=1", "insecure=true")
    [container] = rendered(*plain, f"clusterId={CLUSTER_ID}")["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    with running(container["args"], environment_of(container, tmp_path / "old", ports)):
        asyncio.run(use(f"127.0.0.1:{ports[0]}"))
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            get(f"http://127.0.0.1:{ports[1]}{container[probe]['httpGet']['path']}")
        assert "corgi_voting 1" in get(f"http://127.0.0.1:{ports[1]}/metrics")


def test_the_compose_file_is_valid() -> None:
    services = compose_services()
    assert sorted(services) == ["corgi-1", "corgi-2", "corgi-3"]
    assert len({volume["source"] for service in services.values() for volume in service["volumes"]}) == 6


def test_a_secure_compose_node_is_backed_up_and_restored_into_a_secure_pod(tmp_path: Path) -> None:
    async def add_user() -> None:
        async with corgi.connect(profile=str(old / "admin")) as mq:
            await mq.topics.create("orders")
            await mq.users.add("billing", password=PASSWORD, publish=["orders"], monitor=True)
            await mq.publish("orders", b"first")

    async def publish_as_user() -> int:
        tls = corgi.TLS(ca=str(new / "admin" / "ca.crt"))
        async with corgi.connect(address, tls=tls, user="billing", password=PASSWORD) as mq:
            return (await mq.publish("orders", b"second")).offset

    ports, service = free_ports(), compose_services()["corgi-1"]
    old, new, store, address = tmp_path / "old", tmp_path / "new", tmp_path / "store", f"127.0.0.1:{ports[0]}"
    initialized(old, ports[0])
    container = {"env": [{"name": name, "value": value} for name, value in service["environment"].items()]}
    environment = environment_of(container, old, ports) | {"CORGI_METRICS_LISTEN": f"127.0.0.1:{ports[1]}"}
    with running([word.replace("/etc/corgi", str(old / "127.0.0.1")) for word in service["command"]], environment):
        asyncio.run(add_user())
        tool(sys.executable, *service["healthcheck"]["test"][2:], no_proxy="*", **environment)
        login = (
            f"--cluster={address}",
            f"--tls-ca={old / 'admin' / 'ca.crt'}",
            "--user=billing",
            f"--password={PASSWORD}",
        )
        with pytest.raises(AssertionError, match="permission-denied"):
            tool(*CORGI, "backup", store, *login)
        backup = tool(*CORGI, "backup", store, "--max-pause=2000", f"--profile={old / 'admin'}").strip()
    settings = ("nodes=1", f"clusterId={initialized(new, ports[0])}", "tls.secretName=tls")
    pod = rendered(*settings, f"restore.location={store}", f"restore.id={backup}")["StatefulSet"]["spec"]["template"]
    [restore], [node], secret = pod["spec"]["initContainers"], pod["spec"]["containers"], new / "127.0.0.1"
    for suffix in ("crt", "key"):
        (secret / f"node.{suffix}").rename(secret / f"node-1.{suffix}")
    for _ in range(2):  # it runs at every start of the pod
        tool(*CORGI, *restore["args"], **environment_of(restore, secret, ports))
    with running(node["args"], environment_of(node, secret, ports)):
        assert asyncio.run(publish_as_user()) == 1
        probe = node["readinessProbe"]["httpGet"]
        context = ssl.create_default_context(cafile=secret / "ca.crt")
        get(f"{probe['scheme'].lower()}://127.0.0.1:{ports[1]}{probe['path']}", context)
