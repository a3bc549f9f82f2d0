"""The manual's commands for Docker, Compose and Testcontainers, with clients on the host and in another container."""

import contextlib
import json
import re
import shlex
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

import pytest
from chart_support import ROOT, tool
from pod_sandbox import Mount
from small_docker import ENTRYPOINT, TEMPORARY, Container, Docker, compose_services

from waiting import eventually_sync

pytestmark = pytest.mark.integration("user-namespaces")

PAGE = ROOT / "docs" / "guides" / "operations" / "containers.md"
CLIENT = Mount(Path(__file__).with_name("container_client.py"), "/client.py")
ROWS = {"SDK": "sdk", "Kafka": "kafka", "HTTP": "http", "Metrics": "metrics"}
WORKS = "all protocols work"


@pytest.fixture
def docker(tmp_path: Path) -> Iterator[Docker]:
    with Docker(tmp_path) as engine:
        yield engine


def section(heading: str, page: Path = PAGE) -> str:
    return page.read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def addresses(text: str) -> tuple[dict[str, str], dict[str, str]]:
    """Return the addresses in a section's table: those for the host, and those for containers."""
    rows = re.findall(rf"^\| ({'|'.join(ROWS)})[^|]* \| `(.+)` \| `(.+)` \|$", text, re.MULTILINE)
    return {ROWS[name]: outer for name, outer, _ in rows}, {ROWS[name]: inner for name, _, inner in rows}


def client(given: dict[str, str]) -> list[str]:
    return ["python", CLIENT.target, json.dumps(given)]


def documented_run() -> list[str]:
    return shlex.split(
        blocks(section("Try Corgi in one container"), "sh")[0].partition("docker run")[2].replace("\\\n", "")
    )


def test_one_container_serves_the_host_and_other_containers(docker: Docker) -> None:
    outer, inner = addresses(section("Try Corgi in one container"))
    container = docker.run_command(documented_run())
    container.wait_for_log("Corgi is up")
    assert "warning: listening on 0.0.0.0 without TLS or logins" in container.logs()
    assert WORKS in docker.on_host(client(outer), [CLIENT])
    assert WORKS in docker.in_container(client(inner), [CLIENT])
    assert container.stop() == 0


def test_two_nodes_serve_through_other_ports_and_an_advertised_name(docker: Docker) -> None:
    options = "dev --nodes 2 --listen 0.0.0.0 --allow-anonymous --advertise mq --published-kafka 127.0.0.1:29092"
    ports = {7450: 27450, 7451: 27451, 19092: 29092, 19093: 29093, 7480: 27480}
    container = docker.run("mq", [*ENTRYPOINT, *options.split()], ports)
    container.wait_for_log("Other machines and containers: mq:7450,mq:7451")
    outer = {"sdk": "127.0.0.1:27450,127.0.0.1:27451", "kafka": "127.0.0.1:29092", "http": "http://localhost:27480"}
    assert WORKS in docker.on_host(client(outer), [CLIENT])
    inner = {"sdk": "mq:7450", "kafka": "mq:9092", "http": "http://mq:7480"}
    assert WORKS in docker.in_container(client(inner), [CLIENT])


class DockerContainer:
    """The methods of Testcontainers' class of this name that the recipe uses."""

    running: Container

    def __init__(self, docker: Docker, image: str, *, command: Sequence[str], entrypoint: str) -> None:
        self._start = partial(docker.run, image, [entrypoint, *command])
        self._ports: dict[int, int] = {}

    def with_exposed_ports(self, *ports: int) -> Self:
        self._ports = dict.fromkeys(ports, 0)
        return self

    def __enter__(self) -> None:
        self.running = self._start(self._ports)

    def __exit__(self, *_: object) -> None:
        assert self.running.stop() == 0

    def get_container_host_ip(self) -> str:
        return "localhost"

    def get_exposed_port(self, port: int) -> int:
        return self.running.published[port]

    def exec(self, command: Sequence[str]) -> None:
        assert self.running.exec(command) == 0


class LogMessageWaitStrategy:
    def __init__(self, message: str) -> None:
        self._message = message

    def wait_until_ready(self, container: DockerContainer) -> None:
        container.running.wait_for_log(self._message)


def test_the_testcontainers_recipe_serves_on_random_ports(docker: Docker) -> None:
    (recipe,) = blocks(section("Testcontainers", ROOT / "docs" / "guides" / "testing.md"), "python")
    recipe = recipe.replace("/tmp/", f"{TEMPORARY}/")
    scope: dict[str, Any] = {
        "pytest": SimpleNamespace(fixture=lambda scope: contextlib.contextmanager),
        "DockerContainer": partial(DockerContainer, docker),
        "LogMessageWaitStrategy": LogMessageWaitStrategy,
    }
    exec(re.sub(r"^(from|import) .*", "", recipe, flags=re.MULTILINE), scope)  # noqa: S102 - our own document
    with scope["corgi_addresses"]() as given:
        assert WORKS in docker.on_host(client(given), [CLIENT])


@pytest.mark.integration("docker-compose", "promtool")
def test_compose_serves_the_host_other_containers_and_prometheus(docker: Docker, tmp_path: Path) -> None:
    text = section("Run with Compose")
    home = Mount(tmp_path / "home", str(tmp_path / "home"), False)
    home.source.mkdir()
    create, add_prometheus = blocks(text, "sh")
    files = re.findall(r"-f (\S+)", create)
    create = create.partition("docker compose")[0] + "env"
    printed = docker.on_host(["bash", "-ec", create], [home], {"HOME": home.target})
    variables = dict(re.findall(r"^(CLUSTER_DIR|OWNER|COMPOSE_PROFILES)=(.*)", printed, re.MULTILINE))

    services = compose_services(*files, **variables)
    containers = {name: docker.run_service(name, service) for name, service in services.items()}
    for name, container in containers.items():
        container.wait_for_log("https://" if name == "gateway" else "listening")
        probe = services[name]["healthcheck"]["test"][1:]
        eventually_sync(lambda: container.exec(probe) == 0, container.logs)  # noqa: B023 - called at once
    docker.on_host(["bash", "-ec", add_prometheus], [home], variables)

    outer, inner = (column | {"folder": variables["CLUSTER_DIR"]} for column in addresses(text))
    assert WORKS in docker.on_host(client(outer), [CLIENT, home])
    assert WORKS in docker.in_container(client(inner), [CLIENT, home])
    (scrape,) = blocks(text, "yaml")
    assert inner["metrics"].replace(",", ", ") in scrape
    (tmp_path / "prometheus.yml").write_text(scrape.replace("/etc/corgi", f"{inner['folder']}/client-prometheus"))
    tool("promtool", "check", "config", tmp_path / "prometheus.yml")
    assert [container.stop() for container in containers.values()] == [0] * 4
