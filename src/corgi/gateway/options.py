"""The settings of a gateway."""

from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from corgi import TLS
from corgi._internal import check_url
from corgi.base.cluster.address import LOOPBACK, is_loopback
from corgi.base.errors import CorgiError
from corgi.gateway.root_path import check_root_path

GATEWAY_PORT = 7480
CALLBACK_PATH = "/login/callback"  # to which an identity provider sends the browser back


@dataclass(frozen=True, slots=True)
class SignInOptions:
    """The OpenID client with which people sign in to the console.

    Attributes:
        issuer: The provider's issuer, exactly as in its tokens.
        client_id: The console's client ID at the provider.
        client_secret_file: A file with the client's secret. A public client has none.
        scope: The scopes to request in addition to ``openid``, separated by spaces.
        audience: The audience to request for the access token.
        ca_file: The PEM file with the CAs of the provider. By default, those of the operating system.
        redirect_uri: The public URL of CALLBACK_PATH. By default, it is derived from the request's ``Host``.
    """

    issuer: str
    client_id: str
    client_secret_file: Path | None = None
    scope: str = "profile"
    audience: str = ""
    ca_file: Path | None = None
    redirect_uri: str = ""

    def __post_init__(self) -> None:
        """Validate the settings. Raises CorgiError "invalid-argument"."""
        if not self.issuer or not self.client_id:
            hint = "set both --sign-in-issuer and --sign-in-client-id"
            raise CorgiError("invalid-argument", "signing in needs an issuer and a client ID", hint=hint)
        check_url(self.issuer, "--sign-in-issuer")
        if self.redirect_uri:
            check_url(self.redirect_uri, "--sign-in-redirect-uri")


@dataclass(frozen=True, slots=True)
class GatewayOptions:
    """Immutable gateway settings.

    Attributes:
        servers: Addresses of the cluster's nodes, as ``host:port,host:port``.
        host: The address to listen on.
        port: The port to listen on. 0 selects a free one.
        cluster_tls: How to verify the nodes. A client certificate in it is ignored.
        certificate: A PEM certificate chain. With it, the gateway serves HTTPS only.
        private_key: The certificate's PEM key, unless the certificate file contains it.
        behind_proxy: A reverse proxy terminates TLS, so plain HTTP is accepted off the loopback.
        allow_anonymous: Serve callers without credentials although the gateway is reachable from other machines.
        allowed_hosts: Accepted ``Host`` names in addition to IP addresses and ``localhost``. ``*`` accepts any.
        allowed_origins: Origins of other sites whose pages may call the API, such as ``https://app.example.com``.
        callers_max: The maximum number of distinct credentials with a connection to the cluster.
        streams_max: The maximum number of open event streams, WebSockets and long polls.
        slow_reader_s: How long a stream's client may accept no data before it is disconnected.
        timeout_s: The time limit of a call to the cluster.
        root_path: The URL prefix under which a proxy publishes the gateway, such as ``/corgi``.
        schema_registry: The URL of a schema registry, with which the console decodes messages.
        key_file: The gateway keys, with which it issues and verifies SQS access keys.
        encrypted_disks: The operator declares that the nodes' disks are encrypted, so SQS queues may ask for that.
        sign_in: The identity provider that the console offers on its login page.
    """

    servers: str
    host: str = LOOPBACK
    port: int = 0
    cluster_tls: TLS | None = None
    certificate: Path | None = None
    private_key: Path | None = None
    behind_proxy: bool = False
    allow_anonymous: bool = False
    allowed_hosts: tuple[str, ...] = ()
    allowed_origins: tuple[str, ...] = ()
    callers_max: int = 1_000
    streams_max: int = 20_000
    slow_reader_s: float = 30.0
    timeout_s: float = 10.0
    root_path: str = ""
    schema_registry: str | None = field(default=None, repr=False)  # it may contain a password
    key_file: Path | None = None
    encrypted_disks: bool = False
    sign_in: SignInOptions | None = None

    def __post_init__(self) -> None:
        """Validate the settings. Raises CorgiError "invalid-argument" or "unsafe-listener"."""
        if "@" in self.servers or "?" in self.servers:
            raise CorgiError("invalid-argument", "servers must list addresses only: a gateway has no credentials")
        if self.private_key is not None and self.certificate is None:
            raise CorgiError(
                "invalid-argument", "a private key was given without a certificate", hint="add --https-cert"
            )
        if not self.secure and not is_loopback(self.host):
            raise CorgiError(
                "unsafe-listener",
                f"on {self.host}, passwords and tokens would cross the network unencrypted",
                hint="set --https-cert and --https-key, or --behind-proxy if a reverse proxy terminates TLS",
            )
        for name in ("callers_max", "streams_max", "slow_reader_s", "timeout_s"):
            if not getattr(self, name) > 0:
                raise CorgiError("invalid-argument", f"{name} must be greater than 0, not {getattr(self, name)}")
        for origin in self.allowed_origins:
            _check_origin(origin)
        check_root_path(self.root_path)
        if self.sign_in is not None and self.sign_in.redirect_uri:
            _check_redirect_uri(self.sign_in.redirect_uri, self.root_path + CALLBACK_PATH)

    @property
    def secure(self) -> bool:
        """Whether browsers reach the gateway over HTTPS."""
        return self.certificate is not None or self.behind_proxy

    @property
    def serves_anonymous(self) -> bool:
        """Whether a request without credentials is passed on to the cluster, which may still refuse it."""
        return self.allow_anonymous or (is_loopback(self.host) and not self.behind_proxy)


def _check_redirect_uri(uri: str, path: str) -> None:
    parts = urlsplit(uri)
    expected = f"{parts.scheme}://{parts.netloc}{path}"
    if uri != expected:
        message = f"the console does not receive sign-ins at {uri!r}"
        raise CorgiError("invalid-argument", message, hint=f"use --sign-in-redirect-uri {expected}")


def _check_origin(origin: str) -> None:
    try:
        parts = urlsplit(origin)
        valid = parts.scheme in ("http", "https") and origin == f"{parts.scheme}://{parts.netloc}" and parts.hostname
    except ValueError:
        valid = False
    if not valid or not origin.isascii():
        hint = "give the scheme and host without a path, such as https://app.example.com"
        raise CorgiError("invalid-argument", f"{origin!r} is not an origin", hint=hint)
