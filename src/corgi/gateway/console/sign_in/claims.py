"""A gateway's claim to the renewal of a session, which the cluster grants to one gateway at a time."""

import asyncio
import hashlib
import secrets

from corgi._internal import claim_renewal
from corgi.base.errors import CorgiError
from corgi.gateway.console.sign_in.provider_sessions import ProviderSession
from corgi.gateway.options import GatewayOptions
from corgi.gateway.problems import logger
from corgi.integration import resolve

TOTAL_S = 5.0


class Claims:
    """It needs no login, because the session's token may have expired."""

    def __init__(self, options: GatewayOptions) -> None:
        self._options = options
        self._id = secrets.token_bytes(16)
        self._is_failing = False

    async def take(self, session: ProviderSession, hold_s: float) -> bool:
        """Claim the renewal for this long. Return False only if the cluster says that another gateway has it.

        A cluster that is down must not end the session.
        """
        digest = hashlib.sha256(f"{session.access_token} {session.refresh_token}".encode(errors="replace")).digest()
        try:
            endpoint = resolve(self._options.servers, tls=self._options.cluster_tls)
            async with asyncio.timeout(TOTAL_S):
                is_granted = await claim_renewal(endpoint, session.access_token, digest, self._id, hold_s)
        except (CorgiError, OSError) as error:
            self._failed(error)
            return True
        self._is_failing = False
        return is_granted

    async def release(self, session: ProviderSession) -> None:
        await self.take(session, 0)

    def _failed(self, error: CorgiError | OSError) -> None:
        """Log the first failure in a row. A refused token is not logged, since any visitor can bring one."""
        if self._is_failing or (isinstance(error, CorgiError) and error.code == "authentication-failed"):
            return
        self._is_failing = True
        why = error.message if isinstance(error, CorgiError) else "no node has answered in time"
        logger.warning("console sessions are renewed without a claim, so two gateways may renew the same one: %s", why)
