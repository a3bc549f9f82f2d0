"""Connecting to a node from its own machine, with the address and the CA in its configuration."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from corgi.cli.connection_options import GIVEN
lazy from corgi.server.config import ServerConfig, check, gather
lazy from corgi.server.relocation import relocated

_LOGIN = {"cert": "CORGI_CERT_FILE", "user": "CORGI_USER", "token": "CORGI_TOKEN"}
_SELECTION = ("CORGI_CLUSTER", "CORGI_PROFILE")


def load_node(config: Path, data: Path | None = None) -> ServerConfig:
    """Return the configuration of a node, also of one that joined. Raises CorgiError "invalid-configuration"."""
    values, _ = gather(config, os.environ, {"data": data and str(data)})
    return check(relocated(values, "", save=False))


def selects_cluster(cluster: str | None) -> bool:
    """Return whether an option or a variable names the cluster to connect to."""
    return cluster is not None or "profile" in GIVEN.get() or any(name in os.environ for name in _SELECTION)


def has_login() -> bool:
    """Return whether an option or a variable gives credentials."""
    if "CORGI_TOKEN_FILE" in os.environ:
        return True
    return any(option in GIVEN.get() or variable in os.environ for option, variable in _LOGIN.items())


@contextlib.contextmanager
def reaching(node: ServerConfig, **options: str) -> Iterator[str]:
    """Yield the node's address. Connections in the block trust its CA and use ``options``, unless flags differ."""
    if node.tls.mode != "off":
        options["ca"] = node.tls.ca
    previous = GIVEN.set({**options, **GIVEN.get()})
    try:
        yield str(next(member.client_address for member in node.everyone if member.node == node.node))
    finally:
        GIVEN.reset(previous)
