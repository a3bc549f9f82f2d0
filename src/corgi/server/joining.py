"""A new machine becomes a node of a living cluster: it asks any node with the word that it was given, and makes its
folder of the answer. From then on the folder tells what a configuration would: its id, and which nodes there are.

Asking again after an answer was lost gives the same id, because the folder's incarnation is chosen, and kept, before.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.client.corgi import connect
from corgi.runtime.durable import make_folder, replace_file
from corgi.runtime.folder import ASKING, Folder, Known, joined
from corgi.server.address import LOOPBACK, NATIVE_PORT, Address, is_wildcard, parse_address
from corgi.server.config import ServerConfig, check
from corgi.server.kafka_listeners import NONE, parse_listeners
from corgi.wire.node_messages import JoinCluster, JoinClusterReply, KnownNode

JOIN_S = 30.0


@dataclass(frozen=True, slots=True)
class Entry:
    """How empty folders become nodes: by ``bootstrap``, or by joining ``seed`` with a ``word``."""

    bootstrap: bool = False
    seed: str | None = None
    word: str = ""
    label: str = ""
    advertise: str = ""


def remembered(values: Mapping[str, Any]) -> dict[str, Any]:
    """``values`` of a configuration, with what the folder of a node that joined tells of the rest."""
    known = joined(Path(str(values["data"]))) if "node" not in values and "data" in values else None
    if known is None:
        return dict(values)
    node, cluster, members = known
    listed = [{**member, "kafka": _kafka_of(member, node, values)} for member in members]
    return {"node": node, "cluster_id": cluster.hex(), "members": listed, **values}


def check_newcomer(values: Mapping[str, Any], label: str = "", advertise: str = "") -> ServerConfig:
    """The configuration of a node that is about to join, as if it were alone: what is wrong with it is told before the
    cluster knows of the node. Raises CorgiError as ``check``, and "invalid-argument"."""
    if given := sorted({"node", "members"} & values.keys()):
        what = f"a node that joins is told {' and '.join(given)} by the cluster"
        raise CorgiError("invalid-argument", what, hint="leave that out of its configuration")
    return check({**values, "node": 1, "members": [own_member(values, 1, label, advertise)]})


def own_member(values: Mapping[str, Any], node: int, label: str, advertise: str) -> Known:
    """A node as a configuration would list it that does not."""
    told = _request(values, "", b"", label, advertise)
    return _known(KnownNode(NodeId(node), told.place, told.advertised, label, told.kafka))


def join(values: Mapping[str, Any], seed: str, word: str, label: str = "", advertise: str = "") -> NodeId:
    """Make the folder that ``values`` name that of a new node, unless it is one already; returns its id.

    Raises CorgiError "invalid-argument", "authentication-failed" (the word lets nobody in), "unreachable" and what
    ``Folder.join`` raises.
    """
    path = Path(str(values.get("data", "")))
    if not str(values.get("data", "")):
        raise CorgiError("invalid-argument", "a node that joins needs a folder", hint="name it: --data FOLDER")
    if (known := joined(path)) is not None:
        return known[0]
    if not word:
        raise CorgiError("invalid-argument", "a node that joins needs a word", hint="corgi node invite prints one")
    _try_ports(check_newcomer(values, label, advertise))
    request = _request(values, word, _incarnation(path), label, advertise)
    reply = asyncio.run(_ask(seed, request))
    Folder.join(
        path,
        bytes.fromhex(reply.cluster),
        NodeId(reply.node),
        reply.groups,
        memory_groups=reply.memory_groups,
        incarnation=request.incarnation,
        founders=reply.founders,
        members=[_known(one) for one in reply.members],
    ).close()
    (path / ASKING).unlink()
    return reply.node


def _try_ports(config: ServerConfig) -> None:
    """An address at which the node cannot listen must not become its own."""
    for address in (config.listen_address, *config.kafka_listeners.values()):
        try:
            family, *_ = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
            socket.create_server(address, family=family).close()
        except (OSError, UnicodeError) as error:
            raise CorgiError("port-in-use", f"{address} cannot be used: {error}") from None


def _kafka_of(member: Known, own: NodeId, values: Mapping[str, Any]) -> str | int:
    """Listeners for Kafka's clients may have come or gone since the node joined; those of others `__meta` tells."""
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
    told = {name: (place.host if is_wildcard(at.host) else at.host, at.port) for name, at in kafka.items()}
    if is_wildcard(place.host):
        what = f"nobody can connect to {place}"
        raise CorgiError("invalid-argument", what, hint="say where others reach this node: --advertise HOST:PORT")
    return JoinCluster(word, incarnation, (place.host, place.port), (place.host, place.port), label, told)


async def _ask(seed: str, request: JoinCluster) -> JoinClusterReply:
    async with connect(seed, request_timeout=JOIN_S) as mq:
        return await mq.nodes.join(request)


def _known(one: KnownNode) -> Known:
    """As a configuration lists a member."""
    kafka = ",".join(f"{name}={Address(*at)}" for name, at in one.kafka.items())
    address, advertised = str(Address(*one.place)), str(Address(*one.advertised))
    return {"node": one.node, "address": address, "advertised": advertised, "label": one.label, "kafka": kafka}
