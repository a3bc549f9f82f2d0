"""A connection to one Kafka broker: TLS, version negotiation, SASL, and one request at a time.

It connects on demand, and again after any failure. It renews a SASL session before that expires (KIP-368), and sends
nothing while the broker throttles it (KIP-219). All of its requests only read, so any of them may be repeated.
"""

import asyncio
import secrets
import ssl
import struct
from asyncio import sleep
from dataclasses import dataclass, field
from math import inf

from corgi.base.auth.credentials import Derivation
from corgi.base.auth.scram_client import ScramClient
from corgi.base.errors import CorgiError
from corgi.base.limits import MIB
from corgi.broker.kafka.apis import api_versions, sasl_authenticate, sasl_handshake
from corgi.broker.kafka.codec import Body, write_body
from corgi.broker.kafka.errors import Code
from corgi.client.transport.endpoint import TLS
from corgi.client.transport.password_file import PasswordFile
from corgi.client.transport.token_cache import TokenCache
from corgi.client.transport.token_sources import TokenSource
from corgi.mirror.kafka.messages import APIS, decode_response
from corgi.mirror.pace import monotonic
from corgi.wire.tls.contexts import dialling_context

OAUTHBEARER = "OAUTHBEARER"
CONNECT_S = 5.0
REQUEST_S = 30.0  # without a byte of the response
THROTTLE_S_MAX = 300.0
RENEW_AFTER = 0.8  # of a session's lifetime
RESPONSE_BYTES_MAX = 128 * MIB
_TOKEN_HINT = "check --from-token-file, or --from-token-url with its client, secret, scope and audience"
_CLIENT_ID = b"corgi-mirror"
_REQUEST = struct.Struct(f">ihhih{len(_CLIENT_ID)}s")  # size, API key, version, correlation ID, client ID
_RESPONSE = struct.Struct(">ii")  # size, correlation ID


@dataclass(frozen=True, slots=True)
class Login:
    """How to connect. A ``token_source`` selects OAUTHBEARER. Without it or a ``user``, SASL is not used."""

    tls: TLS | None = None
    mechanism: str = "SCRAM-SHA-512"
    user: str = ""
    password: str = field(default="", repr=False)
    token_source: TokenSource | None = field(default=None, repr=False)
    password_file: PasswordFile | None = None

    @property
    def current_password(self) -> str:
        return self.password if self.password_file is None else self.password_file.password

    def context(self) -> ssl.SSLContext | None:
        """Read the TLS files. Raises CorgiError "invalid-configuration"."""
        if self.tls is None:
            return None
        files = self.tls.settings()
        return dialling_context(files.get("ca", ""), files.get("cert", ""), files.get("key", ""))


class Connection:
    """A connection to the broker at ``host`` and ``port``. With ``tokens``, it logs in with those."""

    def __init__(self, host: str, port: int, login: Login, tokens: TokenCache | None = None) -> None:
        self.address = (host, port)
        self.name = f"the source broker {host}:{port}"
        self._login = login
        self._tokens = tokens
        self._renew_at = inf
        self._throttled_until = -inf  # a quota belongs to the client, so this outlasts the connection
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._versions: dict[int, tuple[int, int]] = {}
        self._correlation = 0
        self._lock = asyncio.Lock()

    async def ask[B: Body](self, request: Body, kind: type[B], *, highest: int = 1 << 15) -> B:
        """Send a request in the newest common version up to ``highest``, and return the response.

        Raises CorgiError "mirror-source-failed", "authentication-failed", "tls-failed" or "unsupported-version".
        """
        name = self.name
        async with self._lock:
            if self._throttled_until > monotonic():
                await sleep(self._throttled_until - monotonic())
            try:
                response = await self._reusing(request, kind, highest)
                if response is None:
                    await self._connect()
                    response = await self._exchange(request, kind, highest)
                return response
            except BaseException as error:
                self.close()
                if isinstance(error, ssl.SSLError):
                    hint = "check --from-ca, --from-cert and the broker's host name"
                    raise CorgiError("tls-failed", f"{name}: {error}", hint=hint) from None
                if isinstance(error, EOFError | ConnectionResetError):
                    text = f"{name} closed the connection; it may be stopping, or require TLS or a login"
                    raise CorgiError("mirror-source-failed", text) from None
                if isinstance(error, OSError | UnicodeError):
                    raise CorgiError("mirror-source-failed", f"{name}: {str(error) or 'no response'}") from None
                raise

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].transport.abort()
            self._streams = None

    async def _reusing[B: Body](self, request: Body, kind: type[B], highest: int) -> B | None:
        """Send a request on the open connection. Return None if it needs a new one, as after an idle timeout."""
        if self._streams is None:
            return None
        try:
            if monotonic() >= self._renew_at:
                await self._log_in(self._login)
            return await self._exchange(request, kind, highest)
        except EOFError, ConnectionError, ssl.SSLError:
            return None
        except CorgiError as error:
            if error.code != "authentication-failed":
                raise
            return None  # a broker refuses renewals that follow each other within a second

    async def _connect(self) -> None:
        """Connect, and do so once more if the password is refused and its file has a new one."""
        password, file = self._login.current_password, self._login.password_file
        try:
            await self._open()
        except CorgiError as error:
            if error.code != "authentication-failed" or file is None or file.reload() == password:
                raise
            await self._open()

    async def _open(self) -> None:
        self.close()
        login, self._renew_at = self._login, inf
        server_name = login.tls.server_name if login.tls else None
        async with asyncio.timeout(CONNECT_S):
            self._streams = await asyncio.open_connection(
                *self.address, ssl=login.context(), server_hostname=server_name, limit=8 * MIB
            )
            self._versions = {APIS[api_versions.Request].key: (0, 0)}
            offered = await self._exchange(api_versions.Request(), api_versions.Response)
        self._versions = {one.key: (one.lowest, one.highest) for one in offered.apis}
        if login.user or self._tokens is not None:
            await self._log_in(login)

    async def _log_in(self, login: Login) -> None:
        if self._tokens is not None:
            await self._present_token(self._tokens)
            return
        await self._choose(login.mechanism)
        if login.mechanism == "PLAIN":
            await self._authenticate(f"\0{login.user}\0{login.current_password}".encode())
            return
        scram = ScramClient(login.user, login.current_password.encode(), secrets.token_hex(16), Derivation.run)
        challenge = await self._authenticate(scram.first())
        scram.verify(await self._authenticate(scram.final(login.mechanism, challenge)))

    async def _present_token(self, tokens: TokenCache) -> None:
        """Log in with OAUTHBEARER (RFC 7628)."""
        try:
            token = await tokens.current()
        except CorgiError as error:
            code = "mirror-source-failed" if error.retryable else error.code
            raise CorgiError(code, f"no token for the login to the source: {error.message}", hint=_TOKEN_HINT) from None
        await self._choose(OAUTHBEARER)
        try:
            challenge = await self._authenticate(f"n,,\x01auth=Bearer {token}\x01\x01".encode(errors="replace"))
            if challenge:  # Kafka describes a refusal, and reports it after this answer (section 3.2.3)
                await self._authenticate(b"\x01")
                raise CorgiError("authentication-failed", "the source refused the login")
        except CorgiError as error:
            if error.code != "authentication-failed":
                raise
            cause = "" if tokens.failure is None else f"; there is no newer token: {tokens.failure.message}"
            raise CorgiError(error.code, error.message + cause, hint=_TOKEN_HINT) from None
        tokens.accepted(token, 0)  # a session may be shorter than its token, so each renewal asks for the newest

    async def _choose(self, mechanism: str) -> None:
        handshake = await self._exchange(sasl_handshake.Request(mechanism), sasl_handshake.Response)
        if handshake.error:
            offered = ", ".join(handshake.mechanisms) or "none"
            text = f"the source does not accept {mechanism}; its SASL mechanisms are: {offered}"
            hint = "choose one with --from-sasl; --from-token-file and --from-token-url choose OAUTHBEARER"
            raise CorgiError("authentication-failed", text, hint=hint)

    async def _authenticate(self, token: bytes) -> bytes:
        began = monotonic()
        response = await self._exchange(sasl_authenticate.Request(token), sasl_authenticate.Response)
        if response.error:
            text = f"the source refused the login: {response.message or error_name(response.error)}"
            raise CorgiError("authentication-failed", text, hint="check --from-user and its password")
        self._renew_at = began + RENEW_AFTER * response.lifetime_ms / 1000 if response.lifetime_ms > 0 else inf
        return response.token

    async def _exchange[B: Body](self, request: Body, kind: type[B], highest: int = 1 << 15) -> B:
        if self._streams is None:  # closed during a login, because the broker left the cluster
            raise ConnectionResetError
        reader, writer = self._streams
        api = APIS[type(request)]
        lowest, offered = self._versions.get(api.key, (0, -1))
        version = min(api.highest, offered, highest)
        if version < max(lowest, api.lowest):
            text = f"the source does not support {api.name} in a version from {api.lowest} to {api.highest}"
            raise CorgiError("unsupported-version", text, hint="the mirror needs Kafka 2.1 or later")
        flexible = version >= api.flexible
        out = bytearray(_REQUEST.size + flexible)
        write_body(request, version, out, flexible=flexible)
        self._correlation = (self._correlation + 1) % 2**31
        _REQUEST.pack_into(out, 0, len(out) - 4, api.key, version, self._correlation, len(_CLIENT_ID), _CLIENT_ID)
        writer.write(out)
        async with asyncio.timeout(REQUEST_S) as timeout:
            size, correlation = _RESPONSE.unpack(await reader.readexactly(_RESPONSE.size))
            if correlation != self._correlation or not 4 <= size <= RESPONSE_BYTES_MAX:
                text = f"{self.address[0]}:{self.address[1]} does not answer in Kafka's protocol"
                hint = "use --from-tls for a TLS listener, and corgi://HOST:PORT for a Corgi cluster"
                raise CorgiError("mirror-source-failed", text, hint=hint)
            frame = await _read_while_it_arrives(reader, size - 4, timeout)
        response = decode_response(api, version, memoryview(frame))
        assert isinstance(response, kind)
        if (throttle_ms := getattr(response, "throttle_ms", 0)) > 0:
            self._throttled_until = monotonic() + min(throttle_ms / 1000, THROTTLE_S_MAX)
        return response


async def _read_while_it_arrives(reader: asyncio.StreamReader, size: int, timeout: asyncio.Timeout) -> bytes:
    """Read ``size`` bytes. Each piece restarts the timeout, so that a slow link does not cause the same fetch again."""
    pieces = []
    left = size
    while left:
        timeout.reschedule(asyncio.get_running_loop().time() + REQUEST_S)
        pieces.append(await reader.read(left))
        if not pieces[-1]:
            raise asyncio.IncompleteReadError(b"".join(pieces), size)
        left -= len(pieces[-1])
    return b"".join(pieces)


def error_name(number: int) -> str:
    """Return the name of a Kafka error code."""
    try:
        return Code(number).name
    except ValueError:
        return f"Kafka error {number}"
