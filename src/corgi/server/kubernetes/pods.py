"""The names of a StatefulSet's pods, and the node configuration that follows from them.

A pod has a number, from 1. It equals the node id only for the nodes that founded the cluster, because pod numbers are
reused and node ids are not. A node is therefore matched to its pod by its address.
"""

import re
import socket
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from corgi.base.cluster.address import NATIVE_PORT
from corgi.base.errors import CorgiError
from corgi.base.limits import FOUNDERS_MAX
from corgi.server.config import ServerConfig, check
from corgi.server.joining import remembered
from corgi.server.relocation import relocated
from corgi.server.runtime.folder import IDENTITY, read_identity
from corgi.wire.tls.certificates import name_of, read_certificates

PODS_MAX = FOUNDERS_MAX  # any size must be able to found a cluster
NO_SUCH_NAME = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))
_SERVICE = re.compile(r"[a-z]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)+", re.ASCII)


@dataclass(frozen=True, slots=True)
class Pods:
    """The ``count`` pods behind the headless Service with the full name ``service``. The StatefulSet has its name."""

    service: str
    count: int

    def __post_init__(self) -> None:
        if not _SERVICE.fullmatch(self.service):
            hint = "give the full name, such as mq.default.svc.cluster.local"
            raise CorgiError("invalid-argument", f"{self.service!r} is not the name of a Service", hint=hint)
        if not 1 <= self.count <= PODS_MAX:
            raise CorgiError("invalid-argument", f"the chart runs 1 to {PODS_MAX} nodes, not {self.count}")

    @property
    def numbers(self) -> range:
        return range(1, self.count + 1)

    @property
    def release(self) -> str:
        return self.service.split(".")[0]

    @property
    def namespace(self) -> str:
        return self.service.split(".")[1]

    @property
    def domain(self) -> str:
        return self.service.removeprefix(f"{self.release}.{self.namespace}.svc.")

    def name(self, number: int) -> str:
        return f"{self.release}-{number}"

    def host(self, number: int) -> str:
        return f"{self.name(number)}.{self.service}"

    def address(self, number: int) -> str:
        return f"{self.host(number)}:{NATIVE_PORT}"

    def number_of(self, address: str) -> int:
        """Return the number of the pod with this address, or 0 for a node that runs elsewhere."""
        return next((number for number in range(1, PODS_MAX + 1) if self.address(number) == address), 0)


class PodConfig:
    """Derives a pod's node configuration from the chart's, where ``node`` is its number and ``members`` lists the pods.

    A pod uses the certificate ``tls_cert``, which all pods share. If a file node-N.crt is beside it, founder N uses
    that instead. The constructor and all methods raise CorgiError "invalid-configuration" or "invalid-argument".
    """

    def __init__(self, values: Mapping[str, Any], service: str) -> None:
        self._values = dict(values)
        self._listed = check({**values, "node": 1})
        self.number: int = values.get("node", 0)
        self.pods = Pods(service, len(self._listed.members))
        self.data = Path(self._listed.data)
        self.cluster_id = self._listed.cluster_id
        self.requires_login = self._listed.authentication == "required"
        found = [(member.node, member.address) for member in self._listed.everyone]
        if found != [(number, self.pods.address(number)) for number in self.pods.numbers] or not self.number:
            what = f"members must list the pods of {service} in order, and node must be the number of this pod"
            raise CorgiError("invalid-configuration", what, hint="the chart sets both; remove them from its config")

    @property
    def has_history(self) -> bool:
        """Whether the volume holds a node that has founded, joined or rejoined a cluster."""
        return (self.data / IDENTITY).exists() and read_identity(self.data).founding.incarnation is not None

    def current(self) -> ServerConfig:
        """Return the configuration of the node on the volume, or else of one that would found a cluster."""
        if not self.has_history:
            if self.number not in self.pods.numbers:
                what = f"pod {self.pods.name(self.number)} is not needed, because the chart has nodes={self.pods.count}"
                raise CorgiError("invalid-configuration", what, hint="change the size with helm upgrade only")
            return self._founder(self.pods.numbers)
        identity = read_identity(self.data)
        if identity.members:
            return self._joined()
        incarnation = identity.founding.incarnation
        return self._founder(identity.founders or (incarnation and incarnation.founders) or self.pods.numbers)

    def joining(self) -> dict[str, Any]:
        """Return the values with which the pod joins. The shared certificate comes first: a removed node's is void."""
        values = self._without_identity()
        return values if self._shared_name() else values | self._own_files(self.number)

    def _founder(self, founders: Iterable[int]) -> ServerConfig:
        members = [self._member(number) for number in sorted({*founders, self.number})]
        return check(self._values | {"members": members} | self._own_files(self.number))

    def _joined(self) -> ServerConfig:
        values = self._without_identity()
        stored = remembered(values)
        name = next(member.get("name") for member in stored["members"] if member["node"] == stored["node"])
        if name != self._shared_name():
            by_id = {} if name else self._own_files(stored["node"])  # it joined before the cluster had TLS
            values |= by_id or self._own_files(self.number)
        values = relocated(values, self.pods.address(self.number))
        listed = self._member(self.number)
        advertised = {key: listed[key] for key in ("advertised", "kafka")}
        members = [one | advertised if one["node"] == stored["node"] else one for one in values["members"]]
        return check(values | {"members": members})

    def _without_identity(self) -> dict[str, Any]:
        return {key: value for key, value in self._values.items() if key not in ("node", "members")}

    def _member(self, number: int) -> dict[str, Any]:
        """Return the entry of a pod. One beyond the current size has no external address."""
        name = "" if self._own_files(number) else self._shared_name()
        if number in self.pods.numbers:
            return msgspec.structs.asdict(self._listed.everyone[number - 1]) | {"name": name}
        listeners = self._listed.kafka_listeners.items()
        kafka = ",".join(f"{listener}={self.pods.host(number)}:{at.port}" for listener, at in listeners)
        return {"node": number, "address": self.pods.address(number), "advertised": "", "kafka": kafka, "name": name}

    def _own_files(self, number: int) -> dict[str, str]:
        if self._listed.tls.mode == "off":
            return {}
        certificate = Path(self._listed.tls_cert).with_name(f"node-{number}.crt")
        files = {"tls_cert": str(certificate), "tls_key": str(certificate.with_suffix(".key"))}
        return files if certificate.exists() else {}

    def _shared_name(self) -> str:
        """Return the name in the shared certificate, or "" if there is none."""
        if self._listed.tls.mode == "off" or not Path(self._listed.tls_cert).exists():
            return ""
        return name_of(read_certificates(self._listed.tls_cert)[0])
