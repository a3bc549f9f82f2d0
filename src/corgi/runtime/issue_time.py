"""The time at which a client's certificate was issued, which tells a removed user from a later one of its name."""

from __future__ import annotations

import asyncio
import ssl

_OWN_CA = "Corgi CA "  # how the names of the CAs of corgi cluster init start


def issued_ms(transport: asyncio.BaseTransport | asyncio.StreamWriter | None) -> int:
    """Return when the other side's verified certificate was issued, rounded down to a second, or 0 without one.

    That is the start of its validity, except that Corgi's own CA backdates certificates by a known time.
    """
    session = None if transport is None else transport.get_extra_info("ssl_object")
    certificate = None if session is None else session.getpeercert()
    if not certificate:
        return 0
    from corgi.tls.certificates import BACKDATE  # loads cryptography, which a node without TLS does not need

    issuers = [value for part in certificate["issuer"] for key, value in part if key == "commonName"]
    backdated_s = BACKDATE.total_seconds() if any(name.startswith(_OWN_CA) for name in issuers) else 0
    return int(ssl.cert_time_to_seconds(certificate["notBefore"]) + backdated_s) * 1000
