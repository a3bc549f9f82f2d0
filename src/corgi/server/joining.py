"""Joining a running cluster: a new node presents its join token to any member and initialises its folder.

The folder then stores what the configuration would otherwise provide: the node id and the member list. A retry after a
lost response gets the same id, because the folder's incarnation is chosen and saved first.
"""

from __future__ import annotations

import asyncio
import os
import socket
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from corgi.base.cluster.address import LOOPBACK, NATIVE_PORT, Address, is_wildcard, parse_address
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.server.config import ServerConfig, check, gather
from corgi.server.join_request import REPLACE_HINT, send_join
from corgi.server.kafka_listeners import NONE, parse_listeners
from corgi.server.layout import CONFIG_FILE, NODE_KEY
from corgi.server.machine_files import write_files
from corgi.server.runtime.durable import make_folder, replace_file
from corgi.server.runtime.folder import ASKING, Folder, Known, holds_node, joined
from corgi.wire.node_messages import JoinCluster, KnownNode
from corgi.wire.tls.contexts import read_pem
lazy from corgi.server.assemble import Mode
lazy from corgi.server.provisioning import read_invitation


@dataclass(frozen=True, slots=True)
class Entry:
    """How empty folders are initialised: in the mode ``bootstrap``, or by joining ``seed`` with a join token."""

    bootstrap: Mode | None = None
    seed: str | None = None
    word: str = ""
    label: str = ""
    advertise: str = ""


def remembered(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the configuration ``values``, completed with the identity and members stored by a node that joined."""
    known = joined(Path(str(values["data"]))) if "node" not in values and "data" in values else None
    if known is None:
        return dict(values)
    node, cluster, members = known
    # A node and its replacement can have one address. The replacement has the higher id.
    current = {member["address"]: member for member in sorted(members, key=lambda member: int(member["node"]))}
    listed = [{**member, "kafka": _kafka_of(member, node, values)} for member in current.values()]
    return {"node": node, "cluster_id": cluster.hex(), "members": listed, **values}


def check_identity(values: Mapping[str, Any]) -> None:
    """Raise "invalid-configuration" if neither the configuration nor the data folder has a node id."""
    if "data" in values and not values.keys() & {"node", "members"} and not holds_node(Path(str(values["data"]))):
        raise CorgiError(
            "invalid-configuration",
            f"the data folder {values['data']} holds no node, and the configuration has no node id",
            hint=f"check that its disk is mounted; {REPLACE_HINT}; a node of a new cluster needs the key 'node'",
        )


def check_newcomer(values: Mapping[str, Any], label: str = "", advertise: str = "") -> ServerConfig:
    """Validate the configuration of a node before it joins, as if it were the only member.

    Mistakes are thus reported before the cluster records the node. Raises the errors of ``check``, or
    "invalid-argument".
    """
    if given := sorted({"node", "members"} & values.keys()):
        what = f"a joining node gets {' and '.join(given)} from the cluster"
        raise CorgiError("invalid-argument", what, hint="remove these keys from its configuration")
    return check({**values, "node": 1, "members": [own_member(values, 1, label, advertise)]})


def own_member(values: Mapping[str, Any], node: int, label: str, advertise: str) -> Known:
    """Return the member entry for a node whose configuration lists no members."""
    request = _request(values, "", b"", label, advertise)
    return _known(KnownNode(NodeId(node), request.place, request.advertised, label, request.kafka))


def join(values: Mapping[str, Any], seed: str, word: str, label: str = "", advertise: str = "") -> NodeId:
    """Join the cluster and initialise the data folder, unless it has already joined. Return the node id.

    Raises CorgiError "invalid-argument", "authentication-failed" (invalid token), "certificate-refused",
    "tls-failed", "unreachable", or the errors of ``Folder.join``.
    """
    path = Path(str(values.get("data", "")))
    if not str(values.get("data", "")):
        raise CorgiError("invalid-argument", "a joining node needs a data folder", hint="set one with --data FOLDER")
    if (known := joined(path)) is not None:
        return known[0]
    if not word:
        raise CorgiError(
            "invalid-argument",
            "a joining node needs a join token",
            hint=f"create one with corgi node invite, and pass it as --token; {REPLACE_HINT}",
        )
    config = check_newcomer(values, label, advertise)
    _try_ports(config)
    if config.tls.mode != "off":
        config.tls.load()
    request = _request(values, word, _incarnation(path), label, advertise)
    reply = asyncio.run(send_join(seed, request, config.tls))
    Folder.join(
        path,
        bytes.fromhex(reply.cluster),
        NodeId(reply.node),
        reply.groups,
        memory_groups=reply.memory_groups,
        incarnation=request.incarnation,
        founders=reply.founders,
        members=[_known(one) for one in reply.members],
        cluster_incarnation=reply.incarnation,
    ).close()
    (path / ASKING).unlink()
    return reply.node


def join_by_invitation(file: Path, folder: Path, data: str | None = None, label: str | None = None) -> NodeId:
    """Unpack an invitation file into ``folder``, join with it, and return the node id. Raises like ``join``.

    The files of the node in the data folder are never replaced. Other files with the same names are copied aside first.
    """
    invitation = read_invitation(file)
    with tempfile.TemporaryDirectory() as staging:
        write_files(Path(staging), invitation.files)
        data_folder = Path(gather(Path(staging) / CONFIG_FILE, os.environ, {"data": data})[0].get("data", ""))
    installed = folder / NODE_KEY
    repeated = installed.is_file() and read_pem(installed, "key") == invitation.files[NODE_KEY].encode()
    if holds_node(data_folder) and not repeated:
        hint = "an invitation is for a new node: empty the data folder, or give another with --data"
        raise CorgiError("invalid-argument", f"the data folder {data_folder} already holds a node", hint=hint)
    if not repeated or not (folder / CONFIG_FILE).exists():
        _copy_aside(folder, invitation.files)
        write_files(folder, dict(sorted(invitation.files.items(), key=lambda item: item[0] == NODE_KEY)))  # key last
    values, _ = gather(folder / CONFIG_FILE, os.environ, {"data": data})
    return join(values, invitation.seeds, invitation.token, label or invitation.label, invitation.address)


def _copy_aside(folder: Path, files: Mapping[str, str]) -> None:
    """Copy the files that ``files`` would change to a new subfolder, because another node may need them."""
    try:
        present = {name: (folder / name).read_text(encoding="utf-8") for name in files if (folder / name).exists()}
    except (OSError, ValueError) as error:
        what = f"the files in {folder} cannot be read: {error}"
        raise CorgiError("output-failed", what, hint="check their permissions, or use another --dir") from None
    if changed := {name: text for name, text in present.items() if text != files[name]}:
        write_files(folder / f"replaced-{os.urandom(4).hex()}", changed)


def _try_ports(config: ServerConfig) -> None:
    """Check that the node can listen on its addresses before the cluster records them."""
    for address in (config.listen_address, *config.kafka_listeners.values()):
        try:
            family, *_ = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
            socket.create_server(address, family=family).close()
        except (OSError, UnicodeError) as error:
            raise CorgiError("port-in-use", f"{address} cannot be used: {error}") from None


def _kafka_of(member: Known, own: NodeId, values: Mapping[str, Any]) -> str | int:
    """Return a member's Kafka listeners, which may have changed since the join. `__meta` supplies those of peers."""
    if member["node"] != own:
        return NONE
    return own_member(values, own, "", str(member["advertised"]))["kafka"]


def _incarnation(path: Path) -> bytes:
    try:
        make_folder(path)
        if not (path / ASKING).exists():
            replace_file(path / ASKING, os.urandom(16).hex().encode())
        return bytes.fromhex((path / ASKING).read_text())
    except (OSError, ValueError) as error:
        raise CorgiError("invalid-configuration", f"the data folder {path} cannot be used: {error}") from error


def _request(values: Mapping[str, Any], word: str, incarnation: bytes, label: str, advertise: str) -> JoinCluster:
    listen = parse_address(str(values.get("listen", f"{LOOPBACK}:{NATIVE_PORT}")), what="listen")
    place = parse_address(advertise, what="--advertise") if advertise else listen
    kafka = parse_listeners(str(values.get("kafka_listen", "")), what="kafka_listen")
    advertised = {name: (place.host if is_wildcard(at.host) else at.host, at.port) for name, at in kafka.items()}
    if is_wildcard(place.host):
        what = f"other nodes cannot connect to the wildcard address {place}"
        raise CorgiError(
            "invalid-argument",
            what,
            hint="set --advertise HOST:PORT to the address that other nodes use to reach this node",
        )
    return JoinCluster(word, incarnation, (place.host, place.port), (place.host, place.port), label, advertised)


def _known(one: KnownNode) -> Known:
    """Convert a node to a member entry in the configuration's format."""
    kafka = ",".join(f"{name}={Address(*at)}" for name, at in one.kafka.items())
    address, advertised = str(Address(*one.place)), str(Address(*one.advertised))
    name = {"name": one.name} if one.name else {}
    return {"node": one.node, "address": address, "advertised": advertised, "label": one.label, "kafka": kafka, **name}
