"""SaslHandshake (17), versions 0 and 1: chooses the authentication mechanism (KIP-43).

After version 1 the tokens come in SaslAuthenticate requests, and after version 0 as raw frames. On a listener without
authentication, or after a login, the response is ILLEGAL_SASL_STATE. Only a session with an access token expires, and
can be renewed (KIP-368).
"""

from corgi.base.errors import CorgiError
from corgi.broker.kafka.api import NEVER, Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.login import HANDSHAKE

_SHOWN_MAX = 50  # characters of the requested mechanism that are logged


class Request(Body, frozen=True):
    mechanism: str


class Response(Body, frozen=True):
    error: Int16
    mechanisms: tuple[str, ...]


def handle(call: Call[Request]) -> None:
    """Respond at once. During a login, a refusal also closes the connection."""
    if call.session.login is None and call.session.caller.principal.outside is not None and call.version > 0:
        call.session.begin_renewal()
    login = call.session.login
    if login is None:
        offered = call.context.authority.policy.files.mechanisms.get(call.session.listener, ())
        call.answer(Response(Code.ILLEGAL_SASL_STATE, offered))
        return
    mechanism = call.request.mechanism
    code = login.choose(mechanism, raw=call.version == 0)
    call.answer(Response(code, login.mechanisms))
    if code:
        wanted = f"the SASL mechanism {mechanism[:_SHOWN_MAX]!r} is not offered, or another one is in progress"
        call.session.fail(CorgiError("authentication-failed", wanted))


API = Api(HANDSHAKE, "SaslHandshake", (0, 1), NEVER, bodies(Request, NEVER), handle)
