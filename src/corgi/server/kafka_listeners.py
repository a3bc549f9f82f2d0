"""Parsing of the Kafka listener settings, and the addresses advertised to Kafka clients.

A listener is `host:port`. Several are written as `name=host:port`, separated by commas. Clients of a listener receive
the address that each member declares for that listener.
"""

from collections.abc import Mapping

from corgi.base.cluster.address import Address, is_wildcard, parse_address
from corgi.base.errors import CorgiError

DEFAULT = "default"  # the name of an unnamed listener
NONE = "none"  # marks a member without Kafka listeners
LISTENERS_MAX = 8
NAME_MAX = 50


def parse_listeners(text: str, *, what: str) -> dict[str, Address]:
    """Parse ``host:port`` or ``name=host:port,name=host:port``. Raises CorgiError "invalid-argument"."""
    found: dict[str, Address] = {}
    for part in filter(None, (piece.strip() for piece in text.split(","))):
        name, equals, rest = part.partition("=")
        if not equals:
            name, rest = DEFAULT, part
        name = name.strip()
        if not 1 <= len(name) <= NAME_MAX or not name.isprintable():
            raise CorgiError("invalid-argument", f"{what} = {text!r}: {name!r} is not a valid listener name")
        if name in found:
            raise CorgiError("invalid-argument", f"{what} = {text!r}: the listener {name!r} is listed twice")
        found[name] = parse_address(rest, what=what)
    if len(found) > LISTENERS_MAX:
        raise CorgiError("invalid-argument", f"{what}: {len(found)} listeners; the limit is {LISTENERS_MAX}")
    return found


def advertised(
    listeners: Mapping[str, Address], node: int, members: Mapping[int, str]
) -> dict[str, dict[int, Address]]:
    """Return the advertised addresses by listener and node. ``members`` holds each node's ``kafka`` setting.

    This node defaults to its listen address. Raises CorgiError "invalid-argument" if another member has no address for
    a listener, or if an address is a wildcard.
    """
    members = {number: text for number, text in members.items() if text != NONE}
    reported = {number: parse_listeners(text, what=f"kafka of member {number}") for number, text in members.items()}
    found: dict[str, dict[int, Address]] = {}
    for name, own in listeners.items():
        addresses = {number: at[name] for number, at in reported.items() if name in at}
        addresses.setdefault(node, own)
        for number in members:
            if number not in addresses:
                raise CorgiError(
                    "invalid-argument",
                    f"members: node {number} has no address for the Kafka listener {name!r}",
                    hint=f'give every member a line kafka = "host:port", or "{name}=host:port" where there are several',
                )
            address = addresses[number]
            if is_wildcard(address.host):
                raise CorgiError(
                    "invalid-argument",
                    f"members: Kafka clients cannot connect to {address}, the wildcard address of node {number}",
                    hint=(
                        "only kafka_listen may be a wildcard; set the member's kafka to an address that clients "
                        "can reach"
                    ),
                )
        found[name] = {number: addresses[number] for number in members}
    return found
