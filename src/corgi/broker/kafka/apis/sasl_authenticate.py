"""SaslAuthenticate (36), versions 0 to 2: carries a token of the chosen mechanism (KIP-152, KIP-368).

A failure is reported after a delay, and closes the connection. Only a session with an access token has a lifetime.
"""

from typing import Annotated

from corgi.base.auth.sasl import Authenticated, Challenge
from corgi.base.errors import CorgiError
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int64, Since
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.login import AUTHENTICATE

_FLEXIBLE = 2


class Request(Body, frozen=True):
    token: bytes


class Response(Body, frozen=True):
    error: Int16
    message: str | None
    token: bytes = b""
    lifetime_ms: Annotated[Int64, Since(1)] = 0


def handle(call: Call[Request]) -> None:
    """Respond once the mechanism has processed the token."""
    login = call.session.login
    if login is None:
        call.answer(Response(Code.ILLEGAL_SASL_STATE, "no login is in progress on this connection"))
        return

    def answered(outcome: Challenge | Authenticated) -> None:
        call.answer(Response(Code.NONE, None, outcome.token, login.lifetime_ms))

    def refused(why: str) -> None:
        call.answer(Response(Code.SASL_AUTHENTICATION_FAILED, f"authentication failed: {why}"))

    try:
        login.take(call.request.token, answered, refused)
    except CorgiError as error:
        call.answer(Response(Code.ILLEGAL_SASL_STATE, error.message))
        call.session.fail(error)


API = Api(AUTHENTICATE, "SaslAuthenticate", (0, 2), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
