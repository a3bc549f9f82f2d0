"""The configuration file and systemd unit that are generated for a machine."""

import json
import os
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Annotated

import msgspec
from msgspec import Meta

from corgi.base.cluster.address import KAFKA_PORT, Address, is_loopback
from corgi.base.errors import CorgiError
from corgi.server import systemd
from corgi.server.layout import CA_FILE, CONFIG_FILE, CONFIG_FOLDER, METRICS_PORT, NODE_CERT, NODE_KEY, UNIT_FILE


class Site(msgspec.Struct, frozen=True, kw_only=True):
    """What all machines of a cluster have in common. A port of 0 disables its listener.

    Attributes:
        cluster: The cluster id.
        servers: The addresses of the first nodes.
        current_servers: Those that the cluster has last reported, if it was ever asked.
        extra_hosts: Further names in every node's certificate, such as that of a load balancer.
        authentication: The value of the configuration key of that name.
    """

    cluster: Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]
    servers: str
    current_servers: str = ""
    extra_hosts: tuple[str, ...] = ()
    data: str = systemd.DATA
    config_folder: str = CONFIG_FOLDER
    program: str = systemd.COMMAND[0]
    kafka_port: Annotated[int, Meta(ge=0, le=65535)] = KAFKA_PORT
    metrics_port: Annotated[int, Meta(ge=0, le=65535)] = METRICS_PORT
    authentication: str = "required"


def founder_files(site: Site, node: int, founders: Sequence[Address], first_admin: str) -> dict[str, str]:
    """Return the configuration and the unit of node ``node``, counted from 1, of a new cluster."""
    identity = {"node": node, "cluster_id": site.cluster}
    text = _table(identity | _settings(site, founders[node - 1]) | {"first_admin": first_admin})
    for number, address in enumerate(founders, 1):
        kafka = {"kafka": str(Address(address.host, site.kafka_port))} if site.kafka_port else {}
        text += "\n[[members]]\n" + _table({"node": number, "address": str(address), "label": address.host} | kafka)
    return {CONFIG_FILE: text, UNIT_FILE: _unit(site, "--bootstrap-if-empty")}


def joiner_files(site: Site, address: Address) -> dict[str, str]:
    """Return the configuration and the unit of a node that joins. Its id and members are in its data folder."""
    return {CONFIG_FILE: _table(_settings(site, address)), UNIT_FILE: _unit(site)}


def write_files(folder: Path, files: Mapping[str, str]) -> None:
    """Create the folder, and replace each file atomically. Only the owner can read them.

    Raises CorgiError "output-failed".
    """
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name, text in files.items():
            _replace(folder / name, text)
    except (OSError, ValueError) as error:
        what = f"{folder} cannot be written: {getattr(error, 'strerror', None) or error}"
        raise CorgiError("output-failed", what, hint="check the path and its permissions") from None


def edit_file(path: Path, text: str) -> None:
    """Replace an existing file atomically, and keep its owner and permissions. Raises OSError."""
    _replace(path, text, path.stat())


def _replace(path: Path, text: str, access: os.stat_result | None = None) -> None:
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=".corgi-")
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(descriptor)
        if access is not None:
            if hasattr(os, "chown"):  # not on Windows
                os.chown(name, access.st_uid, access.st_gid)
            Path(name).chmod(access.st_mode)
        Path(name).replace(path)
    finally:
        Path(name).unlink(missing_ok=True)


def _settings(site: Site, address: Address) -> dict[str, object]:
    host = address.host if is_loopback(address.host) else "::" if ":" in address.host else "0.0.0.0"
    ports = {"listen": address.port, "kafka_listen": site.kafka_port, "metrics_listen": site.metrics_port}
    listeners = {key: str(Address(host, port)) for key, port in ports.items() if port}
    tls = {"tls_cert": NODE_CERT, "tls_key": NODE_KEY, "tls_ca": CA_FILE}
    return {"data": site.data, **listeners, **tls, "authentication": site.authentication}


def _unit(site: Site, *flags: str) -> str:
    config = str(PurePosixPath(site.config_folder) / CONFIG_FILE)
    return systemd.unit_text(
        (site.program, "server", "--config", config, *flags), data=site.data, config_folder=site.config_folder
    )


def _table(values: Mapping[str, object]) -> str:
    return "".join(f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in values.items())
