"""The login of a client of the metrics listener, which lasts for one request."""

import asyncio

from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.providers import OutsideIdentity
from corgi.base.auth.tokens import is_local
from corgi.base.errors import CorgiError
from corgi.broker.access.authority import Authority
from corgi.broker.access.denials import LOGIN, Denial
from corgi.server.runtime.drive import Driver

VERIFICATION_S = 5.0


async def may_scrape(
    driver: Driver, token: bytes, certificate: str, address: str, times: CertificateTimes
) -> bool | None:
    """Return whether a client may read the metrics, or None if it must authenticate first.

    Raises a retryable CorgiError if the node cannot tell yet.
    """
    if not driver.running:
        return True  # there are no samples
    users = driver.node.services.users
    security = users.authority.policy.files
    if not token or is_local(token) or not security.providers or security.metrics == "off":
        return users.may_scrape(token, certificate, address, times)
    try:
        identity = await _verified(users.authority, token)
    except CorgiError as error:
        if error.retryable and security.metrics == "required":
            raise
        users.authority.denials.record(Denial("", address, "/metrics", LOGIN, "", error.message))
        return None if security.metrics == "required" else True
    return users.may_scrape(identity, certificate, address, times)


async def _verified(authority: Authority, token: bytes) -> OutsideIdentity:
    verified = authority.verify(token)
    is_done = asyncio.Event()
    verified.when_done(lambda _: is_done.set())
    try:
        await asyncio.wait_for(is_done.wait(), VERIFICATION_S)
    except TimeoutError:
        raise CorgiError("timeout", f"the token was not checked within {VERIFICATION_S:.0f} s") from None
    return verified.result()
