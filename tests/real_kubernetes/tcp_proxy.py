"""A TCP proxy in place of load balancers. It serves each external Service at its host name and its ports."""

import asyncio
import contextlib
import functools
import threading
from collections.abc import Iterator

from real_kubernetes.operator_shell import Shell

HOST_ANNOTATION = "external-dns.alpha.kubernetes.io/hostname"
POLL_INTERVAL_S = 2

Address = tuple[str, int]


@contextlib.contextmanager
def tcp_proxy(shell: Shell) -> Iterator[set[Address]]:
    """Run the proxy in a thread. Yield the set of its addresses that have forwarded a connection."""
    proxy = _Proxy(shell)
    thread = threading.Thread(target=asyncio.run, args=[proxy.run()])
    thread.start()
    try:
        yield proxy.used
    finally:
        proxy.stopping = True
        thread.join()


class _Proxy:
    def __init__(self, shell: Shell) -> None:
        self.used: set[Address] = set()
        self.stopping = False
        self._shell = shell
        self._targets: dict[Address, Address] = {}

    async def run(self) -> None:
        servers = []
        while not self.stopping:
            for address, target in await asyncio.to_thread(list, self._routes()):
                if address not in self._targets:
                    servers.append(await asyncio.start_server(functools.partial(self._forward, address), *address))
                self._targets[address] = target
            await asyncio.sleep(POLL_INTERVAL_S)
        for server in servers:
            server.close()

    def _routes(self) -> Iterator[tuple[Address, Address]]:
        """Yield each port of a Service with its endpoint, as kube-proxy would find them."""
        items = self._shell.get("services,endpointslices")["items"]
        services = {item["metadata"]["name"]: item for item in items if item["kind"] == "Service"}
        for endpoints in (item for item in items if item["kind"] == "EndpointSlice"):
            service = services.get(endpoints["metadata"]["labels"]["kubernetes.io/service-name"])
            host = service and service["metadata"].get("annotations", {}).get(HOST_ANNOTATION)
            if not host or not endpoints["endpoints"]:
                continue
            pod = endpoints["endpoints"][0]["addresses"][0]
            ports = {port["name"]: port["port"] for port in service["spec"]["ports"]}
            for port in endpoints["ports"]:
                yield (host, ports[port["name"]]), (pod, port["port"])

    async def _forward(self, address: Address, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            pod_reader, pod_writer = await asyncio.open_connection(*self._targets[address])
            self.used.add(address)
            await asyncio.gather(_copy(reader, pod_writer), _copy(pod_reader, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
