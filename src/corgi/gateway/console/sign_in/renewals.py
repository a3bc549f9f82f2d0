"""The renewal of sessions. A provider that rotates refresh tokens accepts each only once.

1. A browser sends two requests with the same cookies, and both find that a renewal is due.
2. The first one uses the refresh token, and its response carries the new cookies.
3. The second gets the same result from here, also if it arrives a little later.

Another gateway does not have that result, so each claims the renewal at the cluster first. One that does not get the
claim changes no cookie, like one whose renewal fails. Its request continues with the old access token, and the browser
gets the new cookies from the other gateway.
"""

import asyncio
import time
from typing import Final

from corgi._internal import start_task
from corgi.base.errors import CorgiError
from corgi.gateway.console.sign_in.claims import Claims
from corgi.gateway.console.sign_in.provider import ProviderClient
from corgi.gateway.console.sign_in.provider_sessions import ProviderSession
from corgi.gateway.problems import error_of, logger

RESULT_S = 30.0  # how long requests with the old cookies get the new ones
FAILURE_S = 10.0  # until a failed renewal is tried again
RESULTS_MAX = 1_000
CLAIMED: Final = "unsettled"  # the error code while another gateway renews the session

_Renewal = asyncio.Task[ProviderSession | CorgiError]


class Renewals:
    """The running and recent renewals of one gateway."""

    def __init__(self, provider: ProviderClient, claims: Claims) -> None:
        self._provider = provider
        self._claims = claims
        self._renewals: dict[ProviderSession, _Renewal] = {}
        self._logged_outage = ""

    async def renew(self, session: ProviderSession) -> ProviderSession:
        """Return the session with new tokens. Raises CorgiError."""
        if session not in self._renewals:
            if len(self._renewals) >= RESULTS_MAX:
                self._forget_oldest_result()
            self._renewals[session] = start_task(self._renew(session))
        result = await asyncio.shield(self._renewals[session])
        if isinstance(result, CorgiError):
            raise result.copy()
        return result

    def forget(self, session_id: str) -> None:
        """Drop the results of a session that has ended, so that its old cookies get no new tokens."""
        for session in [session for session in self._renewals if session.id == session_id]:
            if self._renewals[session].done():
                del self._renewals[session]

    async def close(self) -> None:
        running = [task for task in self._renewals.values() if task.cancel()]
        await asyncio.gather(*running, return_exceptions=True)
        self._renewals.clear()

    async def _renew(self, session: ProviderSession) -> ProviderSession | CorgiError:
        loop = asyncio.get_running_loop()
        if not await self._claims.take(session, max(self._provider.call_s, RESULT_S)):
            loop.call_soon(self._expire, session)
            return CorgiError(CLAIMED, "another gateway is renewing it")
        try:
            tokens = await self._provider.refresh(session.refresh_token)
        except Exception as exception:  # noqa: BLE001 - `error_of` logs unexpected ones
            error = error_of(exception)
            if error.code != "authentication-failed" and error.message != self._logged_outage:
                logger.warning("console sessions cannot be renewed: %s", error.message)
                self._logged_outage = error.message
            await self._claims.release(session)
            loop.call_later(FAILURE_S, self._expire, session)
            return error
        self._logged_outage = ""
        loop.call_later(RESULT_S, self._expire, session)
        return session.renewed(tokens, time.time())

    def _expire(self, session: ProviderSession) -> None:
        if session in self._renewals and self._renewals[session].done():
            del self._renewals[session]

    def _forget_oldest_result(self) -> None:
        """Running renewals stay, since the provider's client limits their number."""
        for session, renewal in self._renewals.items():
            if renewal.done():
                del self._renewals[session]
                return
