"""RabbitMQ with quorum queues. The nodes discover each other through a private epmd (Erlang port mapper)."""

import os
import secrets
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.brokers.cluster import NODES, START_S, PeerError, Servers, Way
from benchmarks.brokers.packages import Packages

from corgi.server.ports import reserve_free

PROGRAMS = "/usr/lib/rabbitmq/bin"  # Debian's wrappers on PATH switch the user; these do not
MEMBERS = tuple(f"peer{number}@localhost" for number in range(NODES))


class RabbitMQ(Servers):
    """See ``Cluster``."""

    ways = (Way("RabbitMQ", "rabbitmq", "pika"),)

    def __init__(self, folder: Path, packages: Packages, *, synced: bool) -> None:
        super().__init__(folder, packages, synced=synced)
        self._mapper = reserve_free(1)

    def missing(self) -> str:
        if self._program("rabbitmq-server") is None or shutil.which("epmd") is None:
            return "there is no rabbitmq-server; on Debian: apt install rabbitmq-server"
        client = self.packages.missing_client("rabbitmq")
        return client and f"its client is not here; --install fetches it ({client})"

    def _program(self, name: str) -> str | None:
        return shutil.which(name, path=f"{PROGRAMS}{os.pathsep}{os.environ.get('PATH', '')}")

    def version(self) -> str:
        return self._control("version").splitlines()[-1]

    def acknowledged(self) -> str:
        return "synced on the disks of 2 of 3"

    def settings(self) -> Sequence[str]:
        return ["quorum queue of 3 members", "delivery_mode=2", "publisher confirms"]

    def prepare(self) -> None:
        cookie = self.folder / ".erlang.cookie"
        cookie.write_text(secrets.token_hex(10), encoding="ascii")
        cookie.chmod(0o400)
        common = "log.file.level = warning\n"
        found = "cluster_formation.peer_discovery_backend = classic_config\n"
        found += "".join(f"cluster_formation.classic_config.nodes.{n + 1} = {name}\n" for n, name in enumerate(MEMBERS))
        for number in range(NODES):
            (self.folder / f"{number}.conf").write_text(common + (found if number else ""), encoding="utf-8")
        (self.folder / "plugins").write_text("[].\n", encoding="utf-8")
        (self.folder / "environment").touch()
        port = str(self._mapper.ports[0])
        self.spawn("epmd", ["epmd", "-port", port, "-address", "127.0.0.1"])
        self.wait_listening("epmd", int(port))
        self.spawn("node-0", self.command(0), self.environment(0))
        # The others join it; started together, they may not find each other.
        self.wait_listening("node-0", self.ports[0])

    def command(self, number: int) -> Sequence[str]:
        return [str(self._program("rabbitmq-server"))]

    def environment(self, number: int) -> Mapping[str, str]:
        return {
            "HOME": str(self.folder),
            "ERL_EPMD_PORT": str(self._mapper.ports[0]),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODENAME": MEMBERS[number],
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(self.ports[number]),
            "RABBITMQ_DIST_PORT": str(self.inner_ports[number]),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
            "RABBITMQ_MNESIA_BASE": str(self.folder / "data"),
            "RABBITMQ_LOG_BASE": str(self.folder / "log"),
            "RABBITMQ_CONFIG_FILE": str(self.folder / f"{number}.conf"),
            "RABBITMQ_CONF_ENV_FILE": str(self.folder / "environment"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.folder / "plugins"),
            "RUNNING_UNDER_SYSTEMD": "1",  # the process is the node itself, without a shell around it
            "LC_ALL": "C.UTF-8",
        }

    def wait_whole(self) -> None:
        self._control("await_online_nodes", str(NODES))

    def _control(self, *arguments: str) -> str:
        command = [str(self._program("rabbitmqctl")), "--quiet", "--node", MEMBERS[0], *arguments]
        environment = {**os.environ, **self.environment(0)}
        done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=START_S, check=False)
        if done.returncode:
            raise PeerError(f"{' '.join(arguments)}: {done.stdout}{done.stderr}")
        return done.stdout.strip()

    def stop(self) -> None:
        super().stop()
        self._mapper.release()
