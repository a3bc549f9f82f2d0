"""The login of one connection with a token from a source, and its renewal before each token expires."""

import asyncio
import logging
from typing import Protocol

from corgi.base.errors import CorgiError
from corgi.client.core.links import Link
from corgi.client.tasks import start_task
from corgi.client.transport.token_cache import RETRY_S, TokenCache
from corgi.wire.messages import WireMessage
from corgi.wire.user_messages import TOKEN, Login, LoginReply

logger = logging.getLogger("corgi.client")


class LoginLink(Link, Protocol):
    """The connection, as its login sees it."""

    def log_in(self, request: Login) -> None: ...

    def login_failed(self, error: CorgiError) -> None: ...

    def write(self) -> None: ...


class TokenLogin:
    """Call ``answered`` with the reply to the login, and ``stop`` when the connection ends."""

    def __init__(self, tokens: TokenCache, link: LoginLink) -> None:
        self._tokens = tokens
        self._link = link
        self._token = ""  # the last one that the node has accepted, or is judging for the login
        self._task = start_task(self._log_in())

    def answered(self, reply: LoginReply) -> None:
        self._tokens.accepted(self._token, reply.lifetime_ms)
        if reply.lifetime_ms:
            self._task = start_task(self._keep_renewing())

    def stop(self) -> None:
        self._task.cancel()

    async def _log_in(self) -> None:
        try:
            self._token = await self._tokens.current()
        except CorgiError as error:
            self._link.login_failed(error)
            return
        self._link.log_in(_login_with(self._token))

    async def _keep_renewing(self) -> None:
        refused = ""  # the last token whose refusal was logged
        while True:
            try:
                token = await self._tokens.current()
            except CorgiError:  # the node ends the session
                await asyncio.sleep(RETRY_S)
                continue
            if token == self._token:
                await asyncio.sleep(self._tokens.renewal_delay_s)
                continue
            reply = await self._renew(token)
            if isinstance(reply, LoginReply):
                self._token = token
                self._tokens.accepted(token, reply.lifetime_ms)
                continue
            if isinstance(reply, CorgiError) and not reply.retryable and token != refused:
                logger.warning("a node refused the renewed access token: %s", reply.message)
                refused = token
            await asyncio.sleep(RETRY_S)

    async def _renew(self, token: str) -> WireMessage | CorgiError:
        reply: asyncio.Future[WireMessage | CorgiError] = asyncio.get_running_loop().create_future()
        self._link.request(_login_with(token), (), lambda answer, _: None if reply.done() else reply.set_result(answer))
        self._link.write()
        return await reply


def _login_with(token: str) -> Login:
    return Login(TOKEN, token.encode(errors="replace"))
