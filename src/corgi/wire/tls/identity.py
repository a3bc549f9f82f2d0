"""A node's certificate, key and CAs, loaded and verified as one unit."""

import ssl
from collections.abc import Iterable
from dataclasses import dataclass

from corgi.base.errors import CorgiError
from corgi.wire.tls.contexts import accepting_context, dialling_context
from corgi.wire.tls.layer import certificate_name
from corgi.wire.tls.verification import handshake, missing_hosts, reason_of
lazy from corgi.wire.tls.certificates import authority_id, read_certificates, trust_chain


@dataclass(frozen=True, slots=True)
class Identity:
    """The contexts of a node, and facts about its certificate.

    Attributes:
        dialling: Verifies the chain but not the host name, because peers are identified by certificate name.
        expires_at_s: The earliest expiry in the certificate's chain, as a Unix time.
        issuer: The subject of the CA at the end of the chain.
        trusted: The subjects of all trusted CAs.
        issuer_ids: The ``authority_id`` of each CA in the chain, ending with the root.
        trusted_ids: Those of the trusted root CAs. An intermediate CA alone does not complete a chain.
        missing_hosts: The node's advertised hosts for which the certificate is not valid.
    """

    accepting: ssl.SSLContext
    dialling: ssl.SSLContext
    name: str
    expires_at_s: int
    issuer: str
    trusted: tuple[str, ...]
    issuer_ids: tuple[str, ...]
    trusted_ids: tuple[str, ...]
    missing_hosts: tuple[str, ...]


def load_identity(ca: str, cert: str, key: str, name: str = "", hosts: Iterable[str] = ()) -> Identity:
    """Load the files, and prove that they work with a handshake of the node with itself.

    Raises CorgiError "invalid-configuration", also if ``name`` is given and the certificate has another.
    """
    accepting, dialling = accepting_context(ca, cert, key), dialling_context(ca, cert, key, check_hostname=False)
    try:
        found = certificate_name(handshake(accepting, dialling).getpeercert())
    except ssl.SSLError as error:
        raise CorgiError(
            "invalid-configuration",
            f"the certificate {cert} is not valid for the CAs in {ca}: {reason_of(error)}",
            hint="it must be current, and usable by both servers and clients; see: corgi cluster tls renew --help",
        ) from None
    if not found or (name and found != name):
        raise CorgiError(
            "invalid-configuration",
            f"the certificate {cert} is named {found!r}, but this node needs one named {name!r}",
            hint="use this node's own certificate, or set the name of its entry in members on all nodes",
        )
    trusted = read_certificates(ca)
    chain = trust_chain(read_certificates(cert), trusted)
    return Identity(
        accepting,
        dialling,
        found,
        expires_at_s=int(min(one.not_valid_after_utc for one in chain).timestamp()),
        issuer=chain[-1].issuer.rfc4514_string(),
        trusted=tuple(one.subject.rfc4514_string() for one in trusted),
        issuer_ids=tuple(map(authority_id, chain[1:] or [one for one in chain if one in trusted])),
        trusted_ids=tuple(authority_id(one) for one in trusted if one.subject == one.issuer),
        missing_hosts=missing_hosts(cert, accepting, hosts),
    )
