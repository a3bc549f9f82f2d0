"""A node's certificate, key and CAs, loaded and verified as one unit."""

from __future__ import annotations

import contextlib
import ssl
from dataclasses import dataclass

from corgi.base.errors import CorgiError
from corgi.tls.contexts import accepting_context, dialling_context
from corgi.tls.layer import certificate_name

HANDSHAKE_ROUNDS = 4  # more than TLS 1.2 and 1.3 need


@dataclass(frozen=True, slots=True)
class Identity:
    """The contexts of a node, and facts about its certificate.

    Attributes:
        dialling: Verifies the chain but not the host name, because peers are identified by certificate name.
        expires_at_s: The earliest expiry in the certificate's chain, as a Unix time.
        issuer: The subject of the CA at the end of the chain.
        trusted: The subjects of all trusted CAs.
    """

    accepting: ssl.SSLContext
    dialling: ssl.SSLContext
    name: str
    expires_at_s: int
    issuer: str
    trusted: tuple[str, ...]


def load_identity(ca: str, cert: str, key: str, name: str = "") -> Identity:
    """Load the files, and prove that they work with a handshake of the node with itself.

    Raises CorgiError "invalid-configuration", also if ``name`` is given and the certificate has another.
    """
    from corgi.tls.certificates import read_certificates, trust_chain

    accepting, dialling = accepting_context(ca, cert, key), dialling_context(ca, cert, key, check_hostname=False)
    found = _handshake(accepting, dialling, cert, ca)
    if not found or (name and found != name):
        raise CorgiError(
            "invalid-configuration",
            f"the certificate {cert} is named {found!r}, but this node needs one named {name!r}",
            hint="use this node's own certificate, or set the name of its entry in members on all nodes",
        )
    trusted = read_certificates(ca)
    chain = trust_chain(read_certificates(cert), trusted)
    expires_at_s = int(min(one.not_valid_after_utc for one in chain).timestamp())
    subjects = tuple(one.subject.rfc4514_string() for one in trusted)
    return Identity(accepting, dialling, found, expires_at_s, chain[-1].issuer.rfc4514_string(), subjects)


def _handshake(accepting: ssl.SSLContext, dialling: ssl.SSLContext, cert: str, ca: str) -> str:
    """Connect the two contexts in memory, and return the certificate's name."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = dialling.wrap_bio(to_client, to_server), accepting.wrap_bio(to_server, to_client, True)
    try:
        for side in (client, server) * HANDSHAKE_ROUNDS:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
        return certificate_name(server.getpeercert())
    except ssl.SSLError as error:
        why = getattr(error, "verify_message", None) or error.reason
        raise CorgiError(
            "invalid-configuration",
            f"the certificate {cert} is not valid for the CAs in {ca}: {why}",
            hint="it must be current, and usable by both servers and clients; see: corgi cluster tls renew --help",
        ) from None
