"""Redis: a master and two replicas, watched by three sentinels, which clients ask for the master."""

import shutil
from collections.abc import Sequence

from benchmarks.brokers.clients import MASTER
from benchmarks.brokers.cluster import NODES, Servers, Way, output_of

CONFIGURATION = """bind 127.0.0.1
port {port}
dir "{folder}"
appendonly yes
appendfsync {sync}
min-replicas-to-write 1
min-replicas-max-lag 10
"""
SENTINEL = """bind 127.0.0.1
port {port}
dir "{folder}"
sentinel monitor {name} 127.0.0.1 {master} 2
sentinel down-after-milliseconds {name} 5000
sentinel failover-timeout {name} 60000
sentinel parallel-syncs {name} 1
"""


class Redis(Servers):
    """See ``Cluster``."""

    ways = (Way("Redis", "redis", "redis-py, hiredis"),)

    def missing(self) -> str:
        if shutil.which("redis-server") is None:
            return "there is no redis-server; on Debian: apt install redis-server"
        client = self.packages.missing_client("redis")
        return client and f"its client is not here; --install fetches it ({client})"

    def version(self) -> str:
        return next(word[2:] for word in output_of("redis-server", "--version").split() if word.startswith("v="))

    def acknowledged(self) -> str:
        synced = "synced on the master's disk" if self.synced else "written by the master, synced within a second"
        return f"{synced}; received by 1 replica"

    def settings(self) -> Sequence[str]:
        sync = f"appendfsync={self._sync}"
        return ["appendonly=yes", sync, "WAIT 1", "min-replicas-to-write=1", "down-after-milliseconds=5000"]

    @property
    def _sync(self) -> str:
        return "always" if self.synced else "everysec"

    def prepare(self) -> None:
        for number in range(NODES):
            folder = self.folder / f"data-{number}"
            folder.mkdir()
            text = CONFIGURATION.format(port=self.ports[number], folder=folder, sync=self._sync)
            if number:
                text += f"replicaof 127.0.0.1 {self.ports[0]}\n"
            (self.folder / f"{number}.conf").write_text(text, encoding="utf-8")
            text = SENTINEL.format(port=self.inner_ports[number], folder=folder, name=MASTER, master=self.ports[0])
            (self.folder / f"sentinel-{number}.conf").write_text(text, encoding="utf-8")

    def command(self, number: int) -> Sequence[str]:
        return ["redis-server", str(self.folder / f"{number}.conf")]

    def wait_whole(self) -> None:
        for number, port in enumerate(self.inner_ports):
            name = f"sentinel-{number}"
            self.spawn(name, ["redis-server", str(self.folder / f"{name}.conf"), "--sentinel"])
            self.wait_listening(name, port)

    def addresses(self, way: Way) -> Sequence[str]:
        return [f"127.0.0.1:{port}" for port in self.inner_ports]
