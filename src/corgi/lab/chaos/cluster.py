"""A local cluster with a breakable network and processes that can be paused.

``disks`` damages data folders, and ``faults`` defines the kinds of faults.
"""

import json
import shutil
import signal
import ssl
import subprocess
from typing import Any, override

from corgi.base.errors import CorgiError
from corgi.lab.chaos.links import LOOPBACK
from corgi.lab.chaos.namespaces import Namespaces
from corgi.lab.chaos.network import CLIENTS, Network
from corgi.lab.chaos.node_process import CHANGED, IN_NAMESPACE, SUFFIX, FaultSettings
from corgi.lab.chaos.process_faults import host_name
from corgi.lab.chaos.proxies import Proxies
from corgi.server.local import LocalCluster, LocalOptions
from corgi.server.local_node import LocalNode

TERMINATE_S = 15.0


class ChaosCluster(LocalCluster):
    """A ``LocalCluster`` with a ``network``, available after ``start``. Proxies are the default network."""

    def __init__(self, options: LocalOptions, network: Namespaces | None = None) -> None:
        """The caller closes ``network``, and must use the cluster from within the network's observer namespace."""
        super().__init__(options)
        self.uses_names = False  # nodes dial each other by names that only ``node_process`` resolves
        self._namespaces = network
        self._proxies: Proxies | None = None
        self._paused: set[int] = set()

    @property
    def network(self) -> Network:
        network = self._namespaces or self._proxies
        if network is None:
            raise CorgiError("closed", "the cluster was not started")
        return network

    @property
    @override
    def native(self) -> str:
        """The addresses at which clients reach the nodes."""
        return ",".join(self.client_address(node) for node in self.nodes)

    @property
    def direct(self) -> str:
        """The addresses at which the conductor reaches the nodes. Their links never fail."""
        return ",".join(node.native for node in self.nodes)

    def tls_context(self) -> ssl.SSLContext | None:
        """Return the context with which a raw connection logs in, if the nodes use TLS."""
        return None

    @property
    def client_namespace(self) -> str:
        """The path of the namespace that clients must enter, or an empty string if the network has no namespaces."""
        return self._namespaces.path(CLIENTS) if self._namespaces is not None else ""

    @override
    def host(self, number: int) -> str:
        return self._namespaces.host(number) if self._namespaces is not None else super().host(number)

    @override
    def program(self, node: LocalNode) -> tuple[str, ...]:
        program = super().program(node)
        return (*program, IN_NAMESPACE, self._namespaces.path(node.node)) if self._namespaces is not None else program

    @override
    def ports_known(self) -> None:
        if self._namespaces is None:
            self._proxies = Proxies({node.node: node.port for node in self.nodes})

    @override
    def peer_address(self, member: LocalNode, *, dialled_by: LocalNode) -> str:
        if dialled_by.node >= member.node:
            return member.native  # the lower id dials
        host = host_name(member.node, member.host) if self.uses_names else member.host
        port = member.port if self._proxies is None else self._proxies.port(dialled_by.node, member.node)
        return f"{host}:{port}"

    @override
    def client_address(self, member: LocalNode) -> str:
        if self._proxies is not None:
            return f"{LOOPBACK}:{self._proxies.port(CLIENTS, member.node)}"
        return member.native

    def pause(self, number: int) -> None:
        """Send SIGSTOP to a node."""
        self._running(number).send_signal(signal.SIGSTOP)
        self._paused.add(number)

    def resume(self, number: int) -> None:
        """Send SIGCONT to a node if it is paused."""
        if number in self._paused:
            self._paused.discard(number)
            self._running(number).send_signal(signal.SIGCONT)

    def terminate(self, number: int) -> None:
        """Send SIGTERM and wait for the process to exit. Raises CorgiError "timeout"."""
        process = self._running(number)
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(TERMINATE_S)
        except subprocess.TimeoutExpired:
            raise CorgiError("timeout", f"node {number} did not end {TERMINATE_S:.0f} s after SIGTERM") from None
        self.ended()

    @override
    def kill(self, number: int) -> float:
        self._paused.discard(number)
        at = super().kill(number)
        self.node(number).process = None
        return at

    def wipe(self, number: int) -> None:
        """Delete the data folder of a stopped node. At its next start it rejoins the cluster."""
        self.rescue_spool(number)
        shutil.rmtree(self.node(number).folder)

    def rescue_spool(self, number: int) -> None:
        """Move the spool of a stopped node to a safe place, as an operator would, because it has no replica."""
        for file in self.node(number).folder.glob("spool/*.spool"):
            file.rename(self.options.folder / file.name)

    def return_spools(self) -> None:
        """Restart the first node with all rescued spool files, if there are any."""
        node, files = self.nodes[0], list(self.options.folder.glob("*.spool"))
        if not files:
            return
        if node.pid:
            self.terminate(node.node)
        (node.folder / "spool").mkdir(exist_ok=True)
        for file in files:
            file.rename(node.folder / "spool" / file.name)
        self.start_nodes([node])

    def set_faults(self, number: int, **faults: Any) -> None:
        """Replace the faults that a node applies to itself. ``faults`` are fields of ``FaultSettings``.

        This works only for nodes that run ``node_process``.
        """
        path = self.node(number).config.with_suffix(SUFFIX)
        beside = path.with_suffix(".new")
        beside.write_text(json.dumps(FaultSettings(**faults)._asdict()), encoding="utf-8")
        beside.rename(path)
        if self.node(number).pid:
            self._running(number).send_signal(CHANGED)

    def resume_all(self) -> None:
        for number in list(self._paused):
            self.resume(number)

    @override
    def stop(self, *, grace_s: float = 3.0) -> None:
        self.resume_all()
        super().stop(grace_s=grace_s)
        if self._proxies is not None:
            self._proxies.close()
