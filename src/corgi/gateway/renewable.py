"""Streams whose provider's token can be replaced before it expires.

Invariant: such a stream has a client of its own. Renewing a shared one would also extend the requests and streams that
have presented only the old token.
"""

import secrets
from functools import partial
from typing import NamedTuple

from corgi import Corgi
from corgi._internal import renew_login
from corgi.base.errors import CorgiError
from corgi.gateway.callers import Credentials
from corgi.gateway.pool import ClientPool
from corgi.gateway.streams import Stream


class Renewable(NamedTuple):
    """The client of one stream, and the subject that it has logged in as."""

    id: str
    mq: Corgi
    user: str


class RenewableStreams:
    """The renewable streams of one gateway."""

    def __init__(self, pool: ClientPool) -> None:
        self._pool = pool
        self._by_id: dict[str, Renewable] = {}

    async def open(self, stream: Stream, credentials: Credentials) -> Renewable:
        """Connect for a stream, until it ends. Raises CorgiError, "invalid-argument" without a provider's token."""
        caller = await self._pool.acquire(credentials, is_shared=False)
        stream.cleanups.append(partial(self._pool.release, caller))
        identity = await caller.mq.whoami()
        if identity.method != "provider":
            message = "only a stream with the token of an identity provider is renewable"
            raise CorgiError("invalid-argument", message, hint="omit the parameter renewable")
        renewable = Renewable(secrets.token_hex(16), caller.mq, identity.user)
        self._by_id[renewable.id] = renewable
        stream.cleanups.append(partial(self._forget, renewable.id))
        return renewable

    async def renew(self, stream_id: str, credentials: Credentials) -> None:
        """Continue a stream with a newer token. If this raises CorgiError, the stream keeps its token."""
        async with self._pool.lease(credentials) as mq:
            identity = await mq.whoami()
        renewable = self._by_id.get(stream_id)
        if renewable is None or renewable.mq.closed:
            hint = "it has ended, or another gateway serves it; open it again with the new token"
            raise CorgiError("not-found", "this gateway has no such stream", hint=hint)
        if (identity.method, identity.user) != ("provider", renewable.user):
            raise CorgiError("permission-denied", "a stream can be renewed only with a token of its own subject")
        await renew_login(renewable.mq.users, credentials.token)

    def _forget(self, stream_id: str) -> None:
        del self._by_id[stream_id]
