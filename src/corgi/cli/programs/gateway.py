"""``corgi gateway``: serve the HTTP API and the console."""

import contextlib
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter

from corgi.base.cluster.address import LOOPBACK, parse_address
from corgi.cli.connection import ClusterOption, endpoint_of, run
from corgi.cli.messages.schema_registry import RegistryOption
lazy from corgi.gateway.options import GatewayOptions, SignInOptions
lazy from corgi.gateway.process import serve_until_stopped
lazy from corgi.server import logs
lazy from corgi.server.signals import daemon_signals

Switch = Annotated[bool, Parameter(negative=())]
Names = Annotated[tuple[str, ...], Parameter(negative=(), show_default=False)]


def gateway(
    *,
    listen: str = f"{LOOPBACK}:7480",
    cluster: ClusterOption = None,
    https_cert: Path | None = None,
    https_key: Path | None = None,
    behind_proxy: Switch = False,
    root_path: Annotated[str, Parameter(show_default=False)] = "",
    allow_anonymous: Switch = False,
    allow_host: Names = (),
    allow_origin: Names = (),
    max_callers: int = 1_000,
    max_streams: int = 20_000,
    schema_registry: RegistryOption = None,
    gateway_keys: Path | None = None,
    encrypted_disks: Switch = False,
    sign_in_issuer: Annotated[str | None, Parameter(env_var="CORGI_SIGN_IN_ISSUER")] = None,
    sign_in_client_id: Annotated[str | None, Parameter(env_var="CORGI_SIGN_IN_CLIENT_ID")] = None,
    sign_in_client_secret_file: Annotated[str | None, Parameter(env_var="CORGI_SIGN_IN_CLIENT_SECRET_FILE")] = None,
    sign_in_scope: Annotated[str, Parameter(env_var="CORGI_SIGN_IN_SCOPE")] = "profile",
    sign_in_audience: Annotated[str | None, Parameter(env_var="CORGI_SIGN_IN_AUDIENCE")] = None,
    sign_in_ca_file: Annotated[str | None, Parameter(env_var="CORGI_SIGN_IN_CA_FILE")] = None,
    sign_in_redirect_uri: Annotated[str | None, Parameter(env_var="CORGI_SIGN_IN_REDIRECT_URI")] = None,
    log_format: Literal["text", "json"] = "text",
) -> None:
    """Serve the HTTP API, the SQS API and the web console, and print their URL.

    The gateway has no rights of its own. It uses each caller's token or password, and ignores the credentials and the
    client certificate of your profile.

    Example: corgi gateway --listen 0.0.0.0:443 --https-cert site.pem --https-key site.key --allow-host mq.example.com

    Parameters
    ----------
    listen
        HOST:PORT to listen on. Port 0 picks a free one.
    https_cert
        A PEM certificate chain, to serve HTTPS. Required off the loopback, unless --behind-proxy is set.
        It is reloaded when it changes.
    https_key
        The certificate's PEM key.
    behind_proxy
        A reverse proxy terminates TLS.
    root_path
        The URL prefix under which a proxy publishes the API and the console, such as /corgi.
    allow_anonymous
        Accept requests without credentials off the loopback, or behind a proxy.
    allow_host
        A host name that clients use for the gateway. IP addresses and localhost always work. Repeatable.
    allow_origin
        Another site whose pages may call the API, such as https://app.example.com. Repeatable.
    max_callers
        The maximum number of users and tokens that are active at once.
    max_streams
        The maximum number of event streams, WebSockets and long polls.
    gateway_keys
        The key file that all gateways share, to issue and verify SQS access keys. It is reloaded when it changes.
    encrypted_disks
        Declare that the disks of all nodes are encrypted. SQS queues then accept SqsManagedSseEnabled.
    sign_in_issuer
        The issuer of an OpenID provider with which people sign in to the console. The nodes must accept its tokens.
    sign_in_client_id
        The console's client ID at that provider.
    sign_in_client_secret_file
        A file with that client's secret, unless it is a public client. It is read again for each use.
    sign_in_scope
        The scopes to request in addition to openid, separated by spaces.
    sign_in_audience
        The audience to request for the access token. Auth0 needs it.
    sign_in_ca_file
        The PEM file with the provider's CAs. By default, those of the operating system.
    sign_in_redirect_uri
        The public URL of the console's /login/callback, if a proxy changes the Host header.
    log_format
        The format of the log on stderr.
    """
    any_port = listen.endswith(":0")
    address = parse_address(f"{listen[:-1]}1" if any_port else listen, what="--listen")
    endpoint = endpoint_of(cluster)
    sign_in = None
    if any((sign_in_issuer, sign_in_client_id, sign_in_client_secret_file, sign_in_audience, sign_in_redirect_uri)):
        sign_in = SignInOptions(
            issuer=sign_in_issuer or "",
            client_id=sign_in_client_id or "",
            client_secret_file=_path_of(sign_in_client_secret_file),
            scope=sign_in_scope,
            audience=sign_in_audience or "",
            ca_file=_path_of(sign_in_ca_file),
            redirect_uri=sign_in_redirect_uri or "",
        )
    options = GatewayOptions(
        endpoint.servers,
        address.host,
        0 if any_port else address.port,
        cluster_tls=endpoint.tls,
        certificate=https_cert,
        private_key=https_key,
        behind_proxy=behind_proxy,
        root_path=root_path.removesuffix("/"),
        allow_anonymous=allow_anonymous,
        allowed_hosts=allow_host,
        allowed_origins=allow_origin,
        callers_max=max_callers,
        streams_max=max_streams,
        schema_registry=schema_registry,
        key_file=gateway_keys,
        encrypted_disks=encrypted_disks,
        sign_in=sign_in,
    )
    logs.configure("warning", log_format)
    _raise_file_limit()
    with daemon_signals():
        interrupted = run(serve_until_stopped(options, lambda url: print(url, flush=True)))
    if interrupted:
        raise KeyboardInterrupt


def _path_of(text: str | None) -> Path | None:
    """Treat an empty environment variable as unset, and not as the current folder."""
    return Path(text) if text else None


def _raise_file_limit() -> None:
    """Allow as many sockets as the system permits, since each stream needs one."""
    with contextlib.suppress(ImportError, ValueError, OSError):
        import resource

        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
