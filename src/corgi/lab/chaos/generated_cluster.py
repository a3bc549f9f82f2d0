"""A chaos cluster that runs what operators deploy: the files of ``corgi cluster init``, with TLS and authentication.

The files are not edited, so each node needs its own address, and therefore a network namespace. Every start uses the
command of the node's systemd unit, also after a lost disk. Only the data folder and the log format are overridden.
"""

import os
import shlex
import ssl
import subprocess
import sys
from collections.abc import Sequence
from typing import override
from urllib.parse import quote, urlencode

from corgi.base.cluster.address import Address
from corgi.client.transport.endpoint import TLS_SCHEME
from corgi.lab.chaos.cluster import ChaosCluster
from corgi.lab.chaos.node_process import UNIT_COMMAND
from corgi.server.cluster_folder import ADMIN, CLIENT_CERT, CLIENT_KEY
from corgi.server.layout import CA_FILE, CONFIG_FILE, CONFIG_FOLDER, UNIT_FILE
from corgi.server.local_node import LocalNode
from corgi.server.machine_files import Site
from corgi.server.provisioning import create_cluster
from corgi.wire.tls.contexts import dialling_context

FILES = "files"  # the subfolder for the output of corgi cluster init


class GeneratedCluster(ChaosCluster):
    """A ``ChaosCluster`` whose clients log in with the administrator's certificate."""

    @property
    @override
    def native(self) -> str:
        """A URL with the nodes' addresses and the credentials."""
        return f"{TLS_SCHEME}://{super().native}?{urlencode(self._credentials(), quote_via=quote)}"

    @property
    @override
    def direct(self) -> str:
        return self.native

    @override
    def tls_context(self) -> ssl.SSLContext:
        files = self._credentials()
        return dialling_context(files["ca"], files["cert"], files["key"])

    def _credentials(self) -> dict[str, str]:
        folder = self.options.folder / FILES / ADMIN
        return {"ca": str(folder / CA_FILE), "cert": str(folder / CLIENT_CERT), "key": str(folder / CLIENT_KEY)}

    @override
    def _write_files(self) -> None:
        machines = [Address(node.host, node.port) for node in self.nodes]
        site = Site(cluster=self.cluster_id, servers=",".join(map(str, machines)))
        for node, folder in zip(self.nodes, create_cluster(self.options.folder / FILES, site, machines), strict=True):
            node.config = folder / CONFIG_FILE

    @override
    def launch(self, node: LocalNode, arguments: Sequence[str]) -> subprocess.Popen[str]:
        """Start the node with the arguments of its unit, instead of those of a local cluster."""
        unit = node.config.with_name(UNIT_FILE).read_text(encoding="utf-8")
        _, *words = shlex.split(unit.partition("\nExecStart=")[2].partition("\n")[0])
        words = [word.replace(CONFIG_FOLDER, str(node.config.parent)) for word in words]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("CORGI_")}
        environment |= {"CORGI_DATA": str(node.folder), "CORGI_LOG_FORMAT": "json"}
        with node.log.open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-m", *self.program(node), UNIT_COMMAND, *words],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
                env=environment,
            )
