"""The cost of TLS: two local clusters measured in turn, and a burst of simultaneous handshakes."""

import asyncio
import contextlib
import json
import shutil
import ssl
import statistics
import time
from dataclasses import replace
from pathlib import Path
from typing import Any, override

from corgi.base.auth.node_names import default_name
from corgi.client.corgi import Corgi, connect
from corgi.client.transport.endpoint import TLS, resolve
from corgi.lab.bench.publish import PublishOptions, publish_latency
from corgi.lab.bench.target import Target
from corgi.lab.bench.throughput import ThroughputOptions, throughput
from corgi.server.local import LocalCluster, LocalOptions
from corgi.server.machine_files import Site
from corgi.server.provisioning import certify_cluster
from corgi.server.runtime import platform
from corgi.wire.frame import encode_frame
from corgi.wire.messages import NATIVE_VERSION, Hello
from corgi.wire.tls.contexts import dialling_context

BURST_S = 90.0
POLL_S = 0.1


class TlsCluster(LocalCluster):
    """A new local cluster whose nodes connect with TLS. It also accepts plaintext, which its startup checks use."""

    @property
    def ca(self) -> str:
        return str(self.options.folder / "pki" / "ca" / "ca.crt")

    @property
    def url(self) -> str:
        """The URL for clients that use TLS."""
        return resolve(self.native, tls=TLS(ca=self.ca)).url()

    @override
    def ports_known(self) -> None:
        self.options = replace(self.options, configuration=self.certify() + 'tls_mode = "prefer"')

    def certify(self) -> str:
        """Issue the nodes' certificates, and return the configuration lines that name them."""
        folder, cluster = self.options.folder.resolve() / "pki", bytes.fromhex(self.cluster_id)
        names = {node.node: (default_name(node.node, cluster), node.host) for node in self.nodes}
        shutil.rmtree(folder, ignore_errors=True)
        certify_cluster(folder, Site(cluster=self.cluster_id, servers=self.native), names)
        files = {"tls_cert": "node.crt", "tls_key": "node.key", "tls_ca": "ca.crt"}
        return "".join(f"{key} = {json.dumps(str(folder / 'node-{node}' / name))}\n" for key, name in files.items())


def compare_tls(
    folder: Path, bulk: ThroughputOptions, single: PublishOptions, repeat: int, burst: int
) -> dict[str, Any]:
    """Return {"runs", "throughput_ratio", "p50_added_ms", "handshakes"}. The two figures are medians over rounds."""
    runs: list[dict[str, Any]] = []
    with LocalCluster(LocalOptions(folder / "plaintext")) as plain, TlsCluster(LocalOptions(folder / "tls")) as secure:
        targets = [("plaintext", Target(plain.native, plain)), ("tls", Target(secure.url, secure))]
        for number in range(repeat):
            runs.append({})
            for name, target in targets[:: -1 if number % 2 else 1]:
                rate = asyncio.run(throughput(target, bulk))["records_per_s"]
                p50_ms = asyncio.run(publish_latency(target, single))["latency"]["p50_ms"]
                runs[-1][name] = {"records_per_s": rate, "p50_ms": p50_ms}
        handshakes = asyncio.run(handshake_burst(secure, burst))
    ratio = statistics.median(run["tls"]["records_per_s"] / run["plaintext"]["records_per_s"] for run in runs)
    added = statistics.median(run["tls"]["p50_ms"] - run["plaintext"]["p50_ms"] for run in runs)
    return {
        "runs": runs,
        "throughput_ratio": round(ratio, 2),
        "p50_added_ms": round(added, 3),
        "handshakes": handshakes,
    }


async def handshake_burst(cluster: TlsCluster, count: int) -> dict[str, Any]:
    """Start ``count`` handshakes at once at the first node. Return {"count", "answered", "seconds", "leader_changes"}.

    The connections and their first messages are prepared beforehand, so that this process does not pace the burst. A
    connection counts as answered once the node has replied to its encrypted Hello.
    """
    platform.raise_file_limit()
    context, node = dialling_context(cluster.ca, "", ""), cluster.nodes[0]
    handshakes = [_Handshake(context, node.host) for _ in range(count)]
    async with connect(cluster.url) as mq, contextlib.AsyncExitStack() as stack, asyncio.timeout(BURST_S):
        await _until_balanced(mq, [one.node for one in cluster.nodes])
        before, streams = await _terms(mq), []
        for _ in range(count):
            streams.append(await asyncio.open_connection(node.host, node.port))
            stack.callback(streams[-1][1].transport.abort)
        began = time.perf_counter()
        for handshake, (_reader, writer) in zip(handshakes, streams, strict=True):
            writer.write(handshake.output())
        for handshake, stream in zip(handshakes, streams, strict=True):
            await handshake.finish(*stream)
        answered = sum([await one.is_answered(reader) for one, (reader, _) in zip(handshakes, streams, strict=True)])
        seconds = round(time.perf_counter() - began, 2)
        changes = len(await _terms(mq) - before)
        return {"count": count, "answered": answered, "seconds": seconds, "leader_changes": changes}


class _Handshake:
    """A client's handshake whose first message is ready, but not sent."""

    def __init__(self, context: ssl.SSLContext, host: str) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        self._step()

    def output(self) -> bytes:
        return self._outgoing.read()

    async def finish(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Complete the handshake and send a Hello, unless the node closes the connection first."""
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                self._incoming.write(data)
                if self._step():
                    self._session.write(encode_frame(1, Hello(NATIVE_VERSION, NATIVE_VERSION), 1, 0))
                    writer.write(self.output())
                    return
                writer.write(self.output())

    async def is_answered(self, reader: asyncio.StreamReader) -> bool:
        """Wait for the reply to the Hello. Return False if the connection ends first."""
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                self._incoming.write(data)
                with contextlib.suppress(ssl.SSLWantReadError):
                    return bool(self._session.read())
        return False

    def _step(self) -> bool:
        try:
            self._session.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True


async def _until_balanced(mq: Corgi, nodes: list[int]) -> None:
    """Wait until each group has its preferred leader, since a node that started late is handed its groups later."""
    while True:
        replies = await mq.status()
        groups = [group for reply in replies for group in reply.groups]
        if len(replies) == len(nodes) and all(group.leader == nodes[group.group % len(nodes)] for group in groups):
            return
        await asyncio.sleep(POLL_S)


async def _terms(mq: Corgi) -> set[tuple[int, int]]:
    """Return each group's leadership term, as the nodes know it."""
    return {(group.group, group.term) for reply in await mq.status() for group in reply.groups}
