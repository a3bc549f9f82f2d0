"""How clients on other machines, or outside its container, reach a local cluster.

A Kafka client uses only the addresses that its listener advertises. A container's host and the other containers need
different ones, so the host gets a listener of its own. The SDK needs none: it keeps the connection to a seed address.
"""

import ipaddress
import socket
from collections.abc import Sequence
from dataclasses import dataclass

from corgi.base.cluster.address import LOOPBACK, Address, is_loopback, is_wildcard, parse_address
from corgi.base.errors import CorgiError
from corgi.server.local_node import LocalNode

PUBLISHED = "published"  # the name of the host's Kafka listener


@dataclass(frozen=True, slots=True)
class Exposure:
    """The addresses of a local cluster. By default, each node listens on its own host, and advertises it.

    Attributes:
        listen: The IP address that all listeners bind.
        advertise: The host that is given to clients.
        host_names: The names, besides localhost, that the gateway answers to.
        published_kafka: The address that the first node's second Kafka listener advertises.
        published_kafka_port: The port that this listener binds, or None if there is none. 0 selects a free one.
    """

    listen: str = ""
    advertise: str = ""
    host_names: tuple[str, ...] = ()
    published_kafka: Address | None = None
    published_kafka_port: int | None = None

    @property
    def is_open(self) -> bool:
        """Whether other machines can connect."""
        return bool(self.listen) and not is_loopback(self.listen)

    @property
    def local_host(self) -> str:
        """The host at which this machine reaches the cluster."""
        if is_wildcard(self.listen):
            return "::1" if ":" in self.listen else LOOPBACK
        return self.listen or LOOPBACK

    def bound(self, node: LocalNode, port: int) -> str:
        """Return the host:port on which a node listens."""
        return str(Address(self.listen or node.host, port))

    def advertised(self, node: LocalNode, port: int) -> str:
        """Return the host:port that clients are given for a port of a node."""
        return str(Address(self.advertise or node.host, port))

    def kafka_listen(self, node: LocalNode) -> str:
        """Return the value of a node's key ``kafka_listen``."""
        listeners = [self.bound(node, node.kafka_port)] if node.kafka_port else []
        if self.published_kafka is not None:
            listeners.append(f"{PUBLISHED}={self.bound(node, node.published_kafka_port)}")
        return ",".join(listeners)

    def kafka_advertised(self, node: LocalNode, position: int) -> str:
        """Return the value of a member's key ``kafka``. The first node has ``position`` 0."""
        addresses = [self.advertised(node, node.kafka_port)] if node.kafka_port else []
        if self.published_kafka is not None:
            host, first_port = self.published_kafka
            addresses.append(f"{PUBLISHED}={Address(host, first_port + position)}")
        return ",".join(addresses)


def choose_exposure(
    listen: str,
    *,
    allow_anonymous: bool,
    advertise: str | None,
    allowed_hosts: Sequence[str],
    published_kafka: str | None,
    published_kafka_port: int,
) -> Exposure:
    """Validate the options of `corgi dev` with these names.

    Raises CorgiError "invalid-argument" or "unsafe-listener".
    """
    _check_ip_address(listen)
    if not is_loopback(listen) and not allow_anonymous:
        what = f"--listen {listen} is reachable from other machines, and corgi dev has no TLS or logins"
        raise CorgiError("unsafe-listener", what, hint="add --allow-anonymous if you trust everyone who can reach it")
    names = [*allowed_hosts]
    if advertise is not None:
        _check_advertised(advertise)
        names.append(advertise)
    elif is_wildcard(listen):
        advertise = _own_host(listen)
        names.append(socket.gethostname())
    if published_kafka is None:
        return Exposure(listen, advertise or listen, tuple(names))
    published = parse_address(published_kafka, what="--published-kafka")
    return Exposure(listen, advertise or listen, tuple(names), published, published_kafka_port)


def _check_ip_address(listen: str) -> None:
    try:
        ipaddress.ip_address(listen)
    except ValueError:
        hint = "give an address such as 0.0.0.0, and the ports with --port, --kafka-port and --console-port"
        raise CorgiError("invalid-argument", f"--listen {listen!r} is not an IP address", hint=hint) from None


def _check_advertised(host: str) -> None:
    """Refuse a host that the gateway, which is a client on this machine, could not connect to."""
    if is_wildcard(host) or not _resolve(host, socket.AF_UNSPEC):
        what = f"--advertise {host!r} is not a host that this machine can connect to"
        raise CorgiError("invalid-argument", what, hint="give a name or an IP address of this machine, without a port")


def _own_host(wildcard: str) -> str:
    """Return this machine's IP address, which other containers can use even on a network without DNS."""
    name = socket.gethostname()
    addresses = _resolve(name, socket.AF_INET6 if ":" in wildcard else socket.AF_INET)
    if not addresses:
        what = f"this machine's host name {name!r} has no address"
        raise CorgiError("invalid-argument", what, hint="set --advertise to the host at which clients reach it")
    return next((address for address in addresses if not is_loopback(address)), name)


def _resolve(host: str, family: socket.AddressFamily) -> list[str]:
    try:
        return [str(entry[4][0]) for entry in socket.getaddrinfo(host, None, family, socket.SOCK_STREAM)]
    except OSError, UnicodeError:
        return []
