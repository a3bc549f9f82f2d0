"""Node addresses as ``connect`` accepts them."""

from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

from corgi.base.errors import CorgiError
from corgi.client.core.links import Address
from corgi.client.defaults import DefaultText

DEFAULT_PORT = 7450
DEFAULT_SERVERS = ",".join(f"127.0.0.1:{DEFAULT_PORT + node}" for node in range(3))  # those of `corgi dev`
SCHEME = "corgi"
SERVERS_NOT_GIVEN: Final[str] = DefaultText(DEFAULT_SERVERS)


def parse_addresses(servers: object) -> list[Address]:
    """Parse ``host:port,host:port``, or a list of addresses. Raises CorgiError "invalid-argument"."""
    found = [_address(text) for text in split_addresses(servers)]
    if not found:
        raise CorgiError("invalid-argument", "no node address was given", hint='list them as "host:port,host:port"')
    return found


def split_addresses(servers: object) -> list[str]:
    """Return the non-empty entries of a comma-separated string or a list. Raises CorgiError "invalid-argument"."""
    texts: object = servers.split(",") if isinstance(servers, str) else servers
    if not isinstance(texts, Sequence) or not all(isinstance(text, str) for text in texts):
        raise CorgiError(
            "invalid-argument",
            f"servers must be a string or a list of strings, not {servers!r}",
            hint='connect("host:port,host:port"), or connect() for the cluster of `corgi dev`',
        )
    return [text.strip() for text in texts if text.strip()]


def _address(text: str) -> Address:
    if "@" in text or "?" in text:  # not quoted, because it may contain a password or token
        what = f"an address must be host:port; credentials need one URL that starts with {SCHEME}:// or {SCHEME}s://"
        raise CorgiError("invalid-argument", what)
    try:
        parts = urlsplit(text if "//" in text else f"//{text}")
        host, port = parts.hostname, parts.port
        if host:
            host.encode("idna")
    except ValueError as error:
        raise CorgiError("invalid-argument", f"{text!r} is not an address: {error}") from None
    if not host or parts.path.strip("/") or parts.fragment or parts.scheme not in ("", SCHEME):
        raise CorgiError("invalid-argument", f"an address must be host:port or {SCHEME}://host:port, not {text!r}")
    return Address(host, DEFAULT_PORT if port is None else port)
