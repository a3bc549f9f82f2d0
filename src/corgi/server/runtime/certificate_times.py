"""Reading the times of a client's certificate from its TLS connection."""

import asyncio
import ssl

from corgi.base.auth.certificate_times import CertificateTimes
lazy from corgi.wire.tls.certificates import BACKDATE

_OWN_CA = "Corgi CA "  # how the names of the CAs of corgi cluster init start


def certificate_times(transport: asyncio.BaseTransport | asyncio.StreamWriter | None) -> CertificateTimes:
    """Return the times of the other side's verified certificate, rounded down to a second.

    It was issued at the start of its validity, except that Corgi's own CA backdates it by a known time.
    """
    session = None if transport is None else transport.get_extra_info("ssl_object")
    certificate = None if session is None else session.getpeercert()
    if not certificate:
        return CertificateTimes()
    issuers = [value for part in certificate["issuer"] for key, value in part if key == "commonName"]
    backdated_s = BACKDATE.total_seconds() if any(name.startswith(_OWN_CA) for name in issuers) else 0
    issued_s = int(ssl.cert_time_to_seconds(certificate["notBefore"]) + backdated_s)
    return CertificateTimes(issued_s * 1000, ssl.cert_time_to_seconds(certificate["notAfter"]) * 1000)
