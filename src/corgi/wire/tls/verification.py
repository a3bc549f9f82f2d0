"""Checks of one's own certificate, made as the other side would make them: by a handshake in memory.

Clients use this module too, so it must not import ``cryptography``.
"""

import contextlib
import ssl
from collections.abc import Collection, Iterable

from corgi.base.errors import CorgiError
from corgi.wire.tls.contexts import accepting_context, dialling_context

HANDSHAKE_ROUNDS = 4  # more than TLS 1.2 and 1.3 need
_WRONG_HOST = (62, 64)  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH


def handshake(accepting: ssl.SSLContext, dialling: ssl.SSLContext, host: str | None = None) -> ssl.SSLObject:
    """Connect the two contexts, and return the server's side. Raises ``ssl.SSLError``."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = dialling.wrap_bio(to_client, to_server, server_hostname=host)
    server = accepting.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server) * HANDSHAKE_ROUNDS:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return server


def check_server_certificate(cert: str, accepting: ssl.SSLContext) -> None:
    """Verify the dates and the purpose of a server's certificate. Raises CorgiError "invalid-configuration"."""
    _verify(cert, accepting, _trusting_leaves(dialling_context(cert, "", "", check_hostname=False)))


def check_client_certificate(cert: str, key: str) -> None:
    """Verify the dates and the purpose of a client's certificate. Raises CorgiError "invalid-configuration"."""
    dialling = dialling_context(cert, cert, key, check_hostname=False)
    dialling.verify_mode = ssl.CERT_NONE
    _verify(cert, _trusting_leaves(accepting_context(cert, cert, key)), dialling)


def missing_hosts(cert: str, accepting: ssl.SSLContext, hosts: Iterable[str]) -> tuple[str, ...]:
    """Return the ``hosts`` at which a client would refuse the server's certificate because of its names."""
    dialling = _trusting_leaves(dialling_context(cert, "", ""))
    missing = []
    for host in dict.fromkeys(hosts):
        try:
            handshake(accepting, dialling, host.rstrip("."))
        except (ssl.SSLError, ValueError, TypeError) as error:
            if getattr(error, "verify_code", 0) in _WRONG_HOST:
                missing.append(host)
    return tuple(missing)


def check_hosts(cert: str, missing: Iterable[str], tolerated: Collection[str] = ()) -> None:
    """Raise CorgiError "invalid-configuration" if a missing host is not tolerated."""
    if hosts := ", ".join(host for host in missing if host not in tolerated):
        raise CorgiError(
            "invalid-configuration",
            f"the certificate {cert} is not valid for {hosts}, so clients that connect there would refuse it",
            hint="issue it with every advertised host among its subject alternative names",
        )


def reason_of(error: ssl.SSLError) -> str:
    """Return why a handshake failed."""
    return str(getattr(error, "verify_message", None) or error.reason)


def _trusting_leaves(context: ssl.SSLContext) -> ssl.SSLContext:
    """Let the certificate be its own trust anchor, since the CAs of the other side are unknown."""
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def _verify(cert: str, accepting: ssl.SSLContext, dialling: ssl.SSLContext) -> None:
    try:
        handshake(accepting, dialling)
    except ssl.SSLError as error:
        message = f"the certificate {cert} would be refused: {reason_of(error)}"
        raise CorgiError(
            "invalid-configuration", message, hint="check its dates, its key usage and the clock"
        ) from None
