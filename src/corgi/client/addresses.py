"""Node addresses as ``connect`` accepts them, and the default from the environment."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from corgi.base.errors import CorgiError
from corgi.client.core.links import Address
from corgi.client.defaults import DefaultText

DEFAULT_PORT = 7450
DEFAULT_SERVERS = ",".join(f"127.0.0.1:{DEFAULT_PORT + node}" for node in range(3))  # those of `corgi dev`
SCHEME = "corgi"
CLUSTER_VARIABLE = "CORGI_CLUSTER"
CLUSTERS_VARIABLE = "CORGI_CLUSTERS"
SERVERS_NOT_GIVEN: Final[str] = DefaultText(DEFAULT_SERVERS)


def addresses_of(servers: str | Sequence[str]) -> list[Address]:
    """Parse the ``servers`` argument of ``connect``. Raises "invalid-argument" or "invalid-configuration"."""
    if servers is SERVERS_NOT_GIVEN and (configured := os.environ.get(CLUSTER_VARIABLE)) is not None:
        try:
            return addresses_of(_named_cluster(configured.strip()) or configured)
        except CorgiError as error:
            raise CorgiError(error.code, f"{CLUSTER_VARIABLE}: {error.message}", hint=error.hint) from None
    texts: object = servers.split(",") if isinstance(servers, str) else servers
    if not isinstance(texts, Sequence) or not all(isinstance(text, str) for text in texts):
        raise CorgiError(
            "invalid-argument",
            f"servers must be a string or a list of strings, not {servers!r}",
            hint='connect("host:port,host:port"), or connect() for the cluster of `corgi dev`',
        )
    found = [_address(text.strip()) for text in texts if text.strip()]
    if not found:
        raise CorgiError("invalid-argument", "no node address was given", hint='list them as "host:port,host:port"')
    return found


def clusters_file() -> Path:
    """Return the file that maps cluster names to addresses."""
    if given := os.environ.get(CLUSTERS_VARIABLE):
        return Path(given)
    return Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config").expanduser() / "corgi" / "clusters.toml"


def _named_cluster(name: str) -> str | None:
    """Return the addresses that the clusters file lists under this name, if it does."""
    if ":" in name or "," in name or not (path := clusters_file()).exists():
        return None
    try:
        addresses = tomllib.loads(path.read_text(encoding="utf-8-sig")).get(name)
    except (OSError, ValueError) as error:
        raise CorgiError("invalid-configuration", f"{path} cannot be read: {error}") from None
    if addresses is not None and not (isinstance(addresses, str) and addresses.strip()):
        raise CorgiError("invalid-configuration", f'{name} in {path} must be a string such as "10.0.0.1:7450"')
    return addresses


def _address(text: str) -> Address:
    try:
        parts = urlsplit(text if "//" in text else f"//{text}")
        host, port = parts.hostname, parts.port
        if host:
            host.encode("idna")
    except ValueError as error:
        raise CorgiError("invalid-argument", f"{text!r} is not an address: {error}") from None
    extras = parts.username or parts.path.strip("/") or parts.query or parts.fragment
    if not host or extras or parts.scheme not in ("", SCHEME):
        raise CorgiError("invalid-argument", f"an address must be host:port or {SCHEME}://host:port, not {text!r}")
    return Address(host, DEFAULT_PORT if port is None else port)
