"""Corgi, as `corgi dev` starts it, and a second cluster with TLS."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import ClassVar

from benchmarks.brokers.cluster import KAFKA_TESTS, TESTS, Cluster, Way

import corgi
from corgi.client.corgi import connect
from corgi.lab.bench.tls import TlsCluster
from corgi.lab.chaos.health import wait_healthy
from corgi.server.local import LocalCluster, LocalOptions

HEALTHY_S = 60.0
SDK = Way("Corgi", "corgi_sdk", "Corgi's SDK", [test for test in TESTS if test not in KAFKA_TESTS])
KAFKA = Way("Corgi, librdkafka", "rdkafka", "confluent-kafka", [test for test in TESTS if test != "jobs"])
TLS = Way("TLS", "corgi_sdk", SDK.library, ("throughput", "latency"), variant=True)
QUEUES = Way("queues", "corgi_queues", SDK.library, ("throughput", "latency"), variant=True)
LEADER = Way('acks="leader"', "corgi_leader", SDK.library, ("throughput", "latency"), variant=True)


class Corgi(Cluster):
    """See ``Cluster``."""

    ways: ClassVar[Sequence[Way]] = (SDK, QUEUES, LEADER, KAFKA)
    _local: LocalCluster | None = None

    def missing(self) -> str:
        return ""

    def version(self) -> str:
        return corgi.__version__

    def acknowledged(self) -> str:
        return "synced on the disks of 2 of 3"

    def settings(self) -> Sequence[str]:
        return ("all defaults",)

    @property
    def _cluster(self) -> LocalCluster:
        assert self._local is not None
        return self._local

    def start(self) -> None:
        self._local = LocalCluster(LocalOptions(folder=self.folder, kafka_port=0))
        self._local.start()

    def restart(self) -> None:
        self._cluster.ended()
        self._cluster.start_nodes([node for node in self._cluster.nodes if node.process is None])
        asyncio.run(self._wait_healthy())

    async def _wait_healthy(self) -> None:
        async with connect(self._cluster.native) as mq:
            await wait_healthy(mq, len(self._cluster.nodes), HEALTHY_S)

    def stop(self) -> None:
        if self._local is not None:
            self._local.stop()

    def addresses(self, way: Way) -> Sequence[str]:
        return [node.kafka if way.name == KAFKA.name else node.native for node in self._cluster.nodes]

    def nodes(self, way: Way) -> Mapping[str, int]:
        return dict(zip(self.addresses(way), (node.pid for node in self._cluster.nodes), strict=True))


class CorgiTls(Corgi):
    """Corgi with TLS between the nodes and to the client."""

    ways = (TLS,)

    def start(self) -> None:
        self._local = TlsCluster(LocalOptions(folder=self.folder))
        self._local.start()

    def addresses(self, way: Way) -> Sequence[str]:
        assert isinstance(self._local, TlsCluster)
        return [self._local.url]

    def nodes(self, way: Way) -> Mapping[str, int]:
        return {node.native: node.pid for node in self._cluster.nodes}
