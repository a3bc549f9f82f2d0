"""The SASL mechanisms PLAIN (RFC 4616) and SCRAM (RFC 5802, 7677), and the message of OAUTHBEARER (RFC 7628).

An exchange consumes the client's tokens one at a time, and ends with an authenticated user or a refusal. An unknown
user goes through the same steps with a decoy credential, so neither the responses nor their timing reveal which users
exist. This module knows nothing of Kafka's requests, and has no randomness or clock: the caller provides the nonce and
runs the key derivation.
"""

import base64
import binascii
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from corgi.base.auth.credentials import PLAIN, Credential, Derivation

TOKEN_BYTES_MAX = 16 * 1024
NAME_BYTES_MAX = 255
OAUTHBEARER = "OAUTHBEARER"
ANY_HASH = PLAIN  # like PLAIN, it accepts a credential of either SCRAM mechanism
_NONCE = re.compile(r"[\x21-\x2b\x2d-\x7e]{1,1024}")  # printable ASCII except the comma
_BEARER_MESSAGE_BYTES_MAX = 2 * TOKEN_BYTES_MAX
_BEARER = re.compile(rb"auth=(?i:bearer) +([^ ]+)")
_ESCAPES = {"=2C": ",", "=3D": "="}
_NO_BINDING = ("n", "y")
_WRONG = "the user or the password is wrong"


@dataclass(frozen=True, slots=True)
class Challenge:
    """The exchange continues with this token for the client. ``mechanism`` is that of the user's credential."""

    token: bytes
    mechanism: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class Authenticated:
    """The client is authenticated as ``user``, and gets a final token."""

    user: str
    token: bytes = b""


@dataclass(frozen=True, slots=True)
class Refused:
    """Authentication failed. ``why`` is safe to send to the client."""

    why: str
    user: str = field(default="", compare=False)  # the name that the client claimed; only for the node's records


Outcome = Challenge | Authenticated | Refused
Then = Callable[[Outcome], None]


class Nonces(Protocol):
    """The source of a SCRAM exchange's randomness."""

    def nonce(self) -> str:
        """Return fresh, unpredictable, printable text without a comma."""
        ...


class SaslRuntime(Nonces, Protocol):
    """The services that any exchange may need from the runtime."""

    def derive(self, work: Derivation, then: Callable[[bytes], None]) -> None:
        """Run ``work`` off the event loop and pass the result to ``then``. Close the connection if too many wait."""
        ...


Credentials = Callable[[str, str], Credential]
"""Maps (mechanism, user) to the user's credential or to a decoy. For PLAIN, the credential may use any hash."""


class Exchange(Protocol):
    """One authentication attempt."""

    def take(self, token: bytes, then: Then) -> None:
        """Process the next token, and call ``then`` once, now or later. No further token may be passed before that."""
        ...


def begin(mechanism: str, credentials: Credentials, runtime: SaslRuntime) -> Exchange:
    """Start an exchange with one of the offered mechanisms."""
    return Plain(credentials, runtime) if mechanism == PLAIN else Scram(mechanism, credentials, runtime)


def bearer_token_in(message: bytes) -> bytes | None:
    """Return the token of an OAUTHBEARER message. Return None if it is malformed, or asks to act as somebody."""
    if len(message) > _BEARER_MESSAGE_BYTES_MAX or not message.endswith(b"\x01\x01"):
        return None
    header, *pairs = message[:-2].split(b"\x01")
    authorizations = [pair for pair in pairs if pair.startswith(b"auth=")]
    if header != b"n,," or len(authorizations) != 1:
        return None
    match = _BEARER.fullmatch(authorizations[0])
    return None if match is None else match[1]


class Plain:
    """PLAIN: ``[authorization id] NUL user NUL password``, checked against the SCRAM credential."""

    def __init__(self, credentials: Credentials, runtime: SaslRuntime) -> None:
        self._credentials = credentials
        self._runtime = runtime

    def take(self, token: bytes, then: Then) -> None:
        parts = token.split(b"\0")
        if len(token) > TOKEN_BYTES_MAX or len(parts) != 3:
            then(Refused("the token is not [authorization id] NUL user NUL password"))
            return
        try:
            authorization, user = (str(part, "utf-8") for part in parts[:2])
        except UnicodeDecodeError:
            then(Refused("the token is not UTF-8"))
            return
        password = parts[2]
        if not user or not password or len(parts[1]) > NAME_BYTES_MAX:
            then(Refused(_WRONG))
            return
        if authorization not in ("", user):
            then(Refused("a user may not act as another"))
            return
        credential = self._credentials(PLAIN, user)

        def derived(salted: bytes) -> None:
            fits = any(one.fits(salted) for one in credential.accepted)
            then(Authenticated(user) if fits else Refused(_WRONG, user))

        self._runtime.derive(credential.derivation(password), derived)


class Scram:
    """The server side of RFC 5802, without channel binding.

    The client's first message does not depend on the hash function. So with the mechanism ANY_HASH, the exchange uses
    whichever credential the user has, and names its mechanism in the challenge.
    """

    def __init__(self, mechanism: str, credentials: Credentials, runtime: Nonces) -> None:
        self._mechanism = mechanism
        self._credentials = credentials
        self._runtime = runtime
        self._credential: Credential | None = None  # set by the first message
        self._user = ""
        self._header = ""  # the GS2 header, which the client's final message must repeat
        self._nonce = ""
        self._messages = ""  # client-first-bare, server-first

    def take(self, token: bytes, then: Then) -> None:
        if len(token) > TOKEN_BYTES_MAX:
            then(Refused(f"a token has at most {TOKEN_BYTES_MAX} bytes"))
            return
        try:
            text = str(token, "utf-8")
        except UnicodeDecodeError:
            then(Refused("a SCRAM message is not UTF-8"))
            return
        then(self._first(text) if self._credential is None else self._final(text, self._credential))

    def _first(self, text: str) -> Outcome:
        """Process ``gs2-header client-first-message-bare``, for example ``n,,n=user,r=nonce``."""
        binding, _, rest = text.partition(",")
        authorization, comma, bare = rest.partition(",")
        if not comma:
            return Refused("the client's first SCRAM message has no GS2 header")
        if binding not in _NO_BINDING:
            return Refused("channel binding is not supported")
        name, nonce, *more = [*bare.split(","), ""]
        if name.startswith("m="):
            return Refused("the client's first SCRAM message requires an unsupported extension")
        user = _name(name.removeprefix("n=")) if name.startswith("n=") else None
        if user is None or not nonce.startswith("r=") or not _NONCE.fullmatch(nonce[2:]):
            return Refused("the client's first SCRAM message is not n=user,r=nonce")
        if "tokenauth=true" in more:
            return Refused("delegation tokens are not supported")
        if authorization and (not authorization.startswith("a=") or _name(authorization[2:]) != user):
            return Refused("a user may not act as another")
        credential = self._credentials(self._mechanism, user)
        self._user, self._credential = user, credential
        self._header = f"{binding},{authorization},"
        self._nonce = nonce[2:] + self._runtime.nonce()
        salt = base64.b64encode(credential.salt).decode()
        answer = f"r={self._nonce},s={salt},i={credential.iterations}"
        self._messages = f"{bare},{answer}"
        return Challenge(answer.encode(), credential.mechanism)

    def _final(self, text: str, credential: Credential) -> Outcome:
        """Process ``c=header,r=nonce[,extensions],p=proof``."""
        without_proof, comma, last = text.rpartition(",")
        binding, nonce, *_ = [*without_proof.split(","), ""]
        if not comma or not last.startswith("p=") or not binding.startswith("c=") or not nonce.startswith("r="):
            return Refused("the client's final SCRAM message is not c=header,r=nonce,p=proof")
        header, proof = _base64(binding[2:]), _base64(last[2:])
        if header is None or proof is None:
            return Refused("the client's final SCRAM message is not in base64")
        # librdkafka before 2.6.1 prepends its own nonce again. Like Kafka, compare only the end.
        if header != self._header.encode() or not nonce.endswith(self._nonce):
            return Refused("the client's final SCRAM message does not match its first")
        message = f"{self._messages},{without_proof}".encode()
        proven = next((one for one in credential.accepted if one.proves(message, proof)), None)
        if proven is None:
            return Refused(_WRONG, self._user)
        return Authenticated(self._user, b"v=" + base64.b64encode(proven.signature(message)))


def _name(text: str) -> str | None:
    """Decode a SCRAM user name, in which comma and equals sign are escaped. Return None if it is invalid."""
    pieces = re.split("(=2C|=3D)", text)
    if any("=" in piece for piece in pieces[::2]):
        return None
    name = "".join([_ESCAPES.get(piece, piece) for piece in pieces])
    return name if name and len(name.encode()) <= NAME_BYTES_MAX else None


def _base64(text: str) -> bytes | None:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        return None
