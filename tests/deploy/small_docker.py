"""As much of Docker as the manual's commands need, made of the namespaces of ``pod_sandbox``.

The host is a network of its own, without a route to the containers, as with Docker Desktop. A published port is a
proxy on the host's loopback. The image is this checkout, with the settings of the Containerfile.
"""

import argparse
import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from chart_support import DEPLOY, tool
from pod_sandbox import SOURCE, Mount, Network, Sandbox, child_of, ip

from waiting import PATIENCE_S, eventually_sync

IMAGE = dict(re.findall(r"^(ENV|ENTRYPOINT|USER) (.+)$", (DEPLOY / "Containerfile").read_text(), re.MULTILINE))
PROGRAMS = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin", "PYTHONPATH": str(SOURCE)}
# A mount on the temporary folder must not hide a checkout or an environment that is inside it.
TEMPORARY = "/var/tmp" if any(path.is_relative_to("/tmp") for path in (SOURCE, Path(sys.executable))) else "/tmp"
ENVIRONMENT = dict(re.findall(r"(CORGI_\w+)=(\S+)", IMAGE["ENV"])) | PROGRAMS | {"TMPDIR": TEMPORARY}
ENTRYPOINT = tuple(json.loads(IMAGE["ENTRYPOINT"]))
USER = int(IMAGE["USER"])


def compose_services(*files: str, **environment: str) -> dict[str, Any]:
    """Return the services of these files of the repository, or of the plain Compose file."""
    paths = [DEPLOY.parent / file for file in files] or [DEPLOY / "compose.yaml"]
    words = (*[f"--file={path}" for path in paths], "config", "--format", "json")
    return dict(json.loads(tool("docker-compose", *words, **{"OWNER": "1000", **environment}))["services"])


class Container:
    """A running container. ``published`` maps its ports to those of the host."""

    def __init__(self, sandbox: Sandbox, process: subprocess.Popen[bytes], mounts: list[Mount], log: Path) -> None:
        self.sandbox = sandbox
        self.process = process
        self.published: dict[int, int] = {}
        self.environment = dict(ENVIRONMENT)
        self._mounts = mounts
        self._log = log

    def logs(self) -> str:
        return self._log.read_text()

    def wait_for_log(self, text: str) -> None:
        eventually_sync(lambda: text in self.logs() or self.process.poll() is not None, self.logs)
        assert text in self.logs()

    def exec(self, words: Sequence[str]) -> int:
        with self._log.open("ab") as log:
            return self.sandbox.start(words, self.environment, self._mounts, log).wait(PATIENCE_S)

    def stop(self) -> int:
        os.kill(child_of(self.process.pid), signal.SIGTERM)
        return self.process.wait(PATIENCE_S)


class Docker(contextlib.ExitStack):
    """A host and one network of containers, which end with the ``with`` block."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._names: list[tuple[str, Sequence[str]]] = []
        self._host = self.enter_context(contextlib.closing(Network(folder / "host")))
        self._network = self.enter_context(contextlib.closing(Network(folder / "network")))
        ip(self._host.pid, "link set lo up")

    def run_command(self, words: Sequence[str]) -> Container:
        """Run the arguments of ``docker run``."""
        parser = argparse.ArgumentParser(allow_abbrev=False)
        parser.add_argument("--detach", action="store_true")
        parser.add_argument("--name", required=True)
        parser.add_argument("--network", required=True)  # the default network resolves no names
        parser.add_argument("-p", dest="ports", action="append")
        parser.add_argument("image", choices=["corgi"])
        parser.add_argument("command", nargs=argparse.REMAINDER)
        given = parser.parse_args(words)
        ports = {int(port.split(":")[2]): int(port.split(":")[1]) for port in given.ports}
        return self.run(given.name, [*ENTRYPOINT, *given.command], ports)

    def run_service(self, name: str, service: Mapping[str, Any]) -> Container:
        """Run a service of ``compose_services``."""
        mounts = []
        for volume in service["volumes"]:
            source = self._new_folder(volume["source"]) if volume["type"] == "volume" else Path(volume["source"])
            mounts.append(Mount(source, volume["target"], volume.get("read_only", False)))
        ports = {port["target"]: int(port["published"]) for port in service["ports"]}
        return self.run(name, [*ENTRYPOINT, *service["command"]], ports, service["environment"], mounts)

    def run(
        self,
        name: str,
        words: Sequence[str],
        ports: Mapping[int, int],
        environment: Mapping[str, str] = {},
        mounts: Sequence[Mount] | None = None,
    ) -> Container:
        """Start a container. Host port 0 selects a free one. Without ``mounts``, it gets a writable /tmp and volume."""
        sandbox = self.enter_context(contextlib.closing(Sandbox(self._network)))
        hostname = f"id-of-{name}"
        self._names.append((sandbox.address, (name, hostname)))
        self._network.publish(self._names)
        if mounts is None:
            mounts = [Mount(self._new_folder(name + path), path, False) for path in (TEMPORARY, "/var/lib/corgi")]
        log = self._folder / f"{name}.log"
        with log.open("ab") as output:
            process = sandbox.start(words, {**ENVIRONMENT, **environment}, mounts, output, user=USER, hostname=hostname)
        self.enter_context(process)
        self.callback(process.kill)
        container = Container(sandbox, process, list(mounts), log)
        container.environment.update(environment)
        container.published = {inner: self._publish(outer, sandbox.address, inner) for inner, outer in ports.items()}
        return container

    def on_host(self, words: Sequence[str], mounts: Sequence[Mount], environment: Mapping[str, str] = {}) -> str:
        """Run a program on the host, and return its output."""
        command = self._host.command(self._host.pid, words, {**PROGRAMS, **environment}, mounts, user=USER)
        return tool(*command)

    def in_container(self, words: Sequence[str], mounts: Sequence[Mount]) -> str:
        """Run a program in a new container, and return its output."""
        client = self.run(f"client-{len(self._names)}", words, {}, mounts=mounts)
        assert client.process.wait(PATIENCE_S) == 0, client.logs()
        return client.logs()

    def _new_folder(self, name: str) -> Path:
        folder = self._folder / "volumes" / name
        folder.mkdir(parents=True)
        return folder

    def _publish(self, outer: int, address: str, inner: int) -> int:
        listener = self.enter_context(self._host.new_socket())
        listener.bind(("127.0.0.1", outer))
        listener.listen()
        proxy = threading.Thread(target=self._accept, args=(listener, address, inner))
        proxy.start()
        self.callback(proxy.join)
        self.callback(listener.shutdown, socket.SHUT_RDWR)
        return int(listener.getsockname()[1])

    def _accept(self, listener: socket.socket, address: str, port: int) -> None:
        """Forward connections until the listener is shut down."""
        with contextlib.ExitStack() as connections:
            while True:
                try:
                    client = connections.enter_context(listener.accept()[0])
                except OSError:
                    return
                try:
                    server = connections.enter_context(self._network.connect(address, port, PATIENCE_S))
                except OSError:
                    client.close()
                    continue
                for source, target in ((client, server), (server, client)):
                    copier = threading.Thread(target=_copy, args=(source, target))
                    copier.start()
                    connections.callback(copier.join)
                connections.callback(_disconnect, client, server)


def _copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
    _disconnect(source, target)


def _disconnect(*ends: socket.socket) -> None:
    for end in ends:
        with contextlib.suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)
