"""Where and as whom a client connects: arguments, URLs, profiles and the environment, merged into an ``Endpoint``."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote, urlencode

from corgi.base.errors import CorgiError
from corgi.client.core.links import Address
from corgi.client.transport.addresses import (
    DEFAULT_SERVERS,
    SCHEME,
    SERVERS_NOT_GIVEN,
    parse_addresses,
    split_addresses,
)
from corgi.client.transport.login_files import LoginFiles
from corgi.client.transport.password_file import PasswordFile
from corgi.client.transport.profiles import OAUTH_KEYS, TLS_KEYS, TOKEN_KEYS, Settings, find_cluster, load_profile
from corgi.client.transport.saved_login import SavedLogin
from corgi.client.transport.token_sources import ClientCredentials, CredentialsInFile, TokenFile, TokenSource

TLS_SCHEME = "corgis"
CLUSTER_VARIABLE = "CORGI_CLUSTER"
PROFILE_VARIABLE = "CORGI_PROFILE"
VARIABLES = {
    "tls": "CORGI_TLS",
    "ca": "CORGI_CA_FILE",
    "cert": "CORGI_CERT_FILE",
    "key": "CORGI_KEY_FILE",
    "server_name": "CORGI_SERVER_NAME",
    "user": "CORGI_USER",
    "password": "CORGI_PASSWORD",
    "token": "CORGI_TOKEN",
    "token_file": "CORGI_TOKEN_FILE",
    "token_url": "CORGI_TOKEN_URL",
    "scope": "CORGI_TOKEN_SCOPE",
    "audience": "CORGI_TOKEN_AUDIENCE",
}
_SAVED_LOGIN = {"login": "saved"}  # in a URL, it selects the login of `corgi login`
_BOOLEANS = {"true": "true", "1": "true", "yes": "true", "false": "false", "0": "false", "no": "false"}


@dataclass(frozen=True, slots=True, kw_only=True)
class TLS:
    """The TLS settings of a client. Files are in PEM format, and are read again for new connections if they change.

    Attributes:
        ca: The certificates of the CAs to trust. By default, those of the operating system.
        cert: The client's certificate, which identifies it to the cluster.
        key: The certificate's private key, unless it is in the same file.
        server_name: The name that the nodes' certificates must have. By default, the host of each address.
    """

    ca: str | os.PathLike[str] | None = None
    cert: str | os.PathLike[str] | None = None
    key: str | os.PathLike[str] | None = None
    server_name: str | None = None

    def settings(self) -> Settings:
        """Return the attributes that are set, as text."""
        values = {name: getattr(self, name) for name in TLS_KEYS}
        return _texts({name: os.fspath(v) if isinstance(v, os.PathLike) else v for name, v in values.items()})


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The addresses of a cluster, and the TLS settings and credentials for it. Empty credentials are unset.

    A ``token_source`` takes the place of the other credentials. The ``password_file`` of a profile
    is read again after a refused login.
    """

    addresses: tuple[Address, ...]
    tls: TLS | None = None
    user: str = ""
    password: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    token_source: TokenSource | None = field(default=None, repr=False, compare=False)
    password_file: PasswordFile | None = field(default=None, repr=False, compare=False)

    @property
    def servers(self) -> str:
        """The addresses, as ``host:port,host:port``."""
        return ",".join(map(str, self.addresses))

    def url(self) -> str:
        """Return a URL that ``connect`` turns into this endpoint. It contains the password or token.

        It cannot express a callback for tokens, or the file that the password came from.
        """
        password = self.password if self.password_file is None else self.password_file.password
        login = f"{quote(self.user, safe='')}:{quote(password, safe='')}@" if self.user else ""
        options = self.tls.settings() if self.tls else {}
        options |= _token_settings(self.token_source or self.token or None, in_url=True)
        query = f"?{urlencode(options, safe='/', quote_via=quote)}" if options else ""
        return f"{TLS_SCHEME if self.tls else SCHEME}://{login}{self.servers}{query}"


def login_files(endpoint: Endpoint) -> LoginFiles:
    """Return the files of the saved login for exactly these addresses and TLS settings."""
    tls = None
    if endpoint.tls is not None:
        tls = endpoint.tls.settings()
        tls |= {name: str(Path(tls[name]).absolute()) for name in tls.keys() & {"ca", "cert", "key"}}
    return LoginFiles.of({"servers": sorted(set(map(str, endpoint.addresses))), "tls": tls})


def has_credentials(endpoint: Endpoint) -> bool:
    """Return whether an endpoint has a password, a token or a source of tokens."""
    return bool(endpoint.user or endpoint.token) or endpoint.token_source is not None


def with_saved_login(endpoint: Endpoint, settings: Settings) -> Endpoint:
    """Add the login of ``corgi login`` to an endpoint without credentials, if there is one or the settings need it."""
    if has_credentials(endpoint):
        return endpoint
    files = login_files(endpoint)
    if settings.keys() & {"login", "login_issuer"} or files.has_tokens():
        return replace(endpoint, token_source=SavedLogin(files))
    return endpoint


def resolve(
    servers: str | Sequence[str] | None = SERVERS_NOT_GIVEN,
    *,
    profile: str | os.PathLike[str] | None = None,
    tls: bool | TLS | None = None,
    user: str | None = None,
    password: str | PasswordFile | None = None,
    token: str | TokenSource | None = None,
) -> Endpoint:
    """Merge the arguments of ``connect``. They override the URL, which overrides the profile.

    The environment is read only if neither ``servers`` nor ``profile`` is given, so that its credentials never go to a
    cluster that the program chose. Nor does a program that gives only ``servers`` get the saved login: it may be acting
    for somebody else, as the gateway does. Raises CorgiError "invalid-argument" or "invalid-configuration".
    """
    layers = [] if profile is None else [load_profile(profile)]
    has_servers = servers is not None and servers is not SERVERS_NOT_GIVEN
    if has_servers:
        layers.append(parse_servers(servers))
    if not layers:
        layers = [_cluster_of_environment(), environment_settings()]
    if isinstance(token, ClientCredentials) and user is not None:
        raise _both_identities()
    layers.append(_tls_settings(tls) | _texts({"user": user}) | _password_settings(password) | _token_settings(token))
    settings = merge(layers)
    endpoint = build_endpoint(settings)
    if callable(token):
        return replace(endpoint, token="", token_source=token)
    if has_servers and profile is None and "login" not in settings:
        return endpoint
    return with_saved_login(endpoint, settings)


def parse_servers(servers: object) -> Settings:
    """Parse addresses or a URL. Errors never quote a URL, because it may contain a password."""
    text = servers.strip() if isinstance(servers, str) else ""
    scheme, separator, rest = text.partition("://")
    if not separator or scheme not in (SCHEME, TLS_SCHEME):
        return {"servers": ",".join(split_addresses(servers))}
    location, _, query = rest.partition("?")
    login, _, hosts = location.rpartition("@")
    if "@" in query and not login and ":" in hosts and not hosts.rpartition(":")[2].rstrip("/").isdigit():
        raise _invalid_url("has a '?' in its password")
    settings = {"servers": hosts.replace(f",{scheme}://", ",")}
    if scheme == TLS_SCHEME:
        settings["tls"] = "true"
    user, _, password = login.partition(":")
    settings |= {name: unquote(value) for name, value in (("user", user), ("password", password)) if value}
    allowed = (*(TLS_KEYS if scheme == TLS_SCHEME else ()), *TOKEN_KEYS, *OAUTH_KEYS, *_SAVED_LOGIN)
    for name, value in parse_qsl(query.replace("+", "%2B"), keep_blank_values=True):
        if name in TLS_KEYS and name not in allowed:
            raise _invalid_url(f"has the option {name}, which needs the scheme {TLS_SCHEME}://")
        if name not in allowed:
            raise _invalid_url(f"has an unknown option; the options are {', '.join(allowed)}")
        if not value:
            raise _invalid_url(f"has no value for {name}")
        if value != _SAVED_LOGIN.get(name, value):
            raise _invalid_url(f"must have {name}={_SAVED_LOGIN[name]}")
        settings[name] = value
    return settings


def environment_settings() -> Settings:
    """Return the TLS settings and credentials in the environment. Raises "invalid-argument" for an empty variable."""
    settings = {name: os.environ[variable] for name, variable in VARIABLES.items() if variable in os.environ}
    for name, value in settings.items():
        if not value:
            raise CorgiError("invalid-argument", f"{VARIABLES[name]} is empty", hint="give it a value, or unset it")
    if "tls" in settings:
        if settings["tls"].lower() not in _BOOLEANS:
            raise CorgiError("invalid-argument", f"{VARIABLES['tls']} must be true or false, not {settings['tls']!r}")
        settings["tls"] = _BOOLEANS[settings["tls"].lower()]
    return settings


def merge(layers: Sequence[Settings]) -> Settings:
    """Merge settings, of which later ones win. A new identity also replaces the secrets of the earlier one."""
    merged: Settings = {}
    password_of = ""  # the user that the password was given with, if any
    for layer in layers:
        replaced: set[str] = set()
        if layer.keys() & {*TOKEN_KEYS, *_SAVED_LOGIN}:
            replaced |= {"user", "password", *TOKEN_KEYS, *OAUTH_KEYS}
        if "user" in layer:
            replaced.update(TOKEN_KEYS)
            if password_of not in ("", layer["user"]):
                replaced.add("password")
            if merged.get("user", layer["user"]) != layer["user"]:
                replaced.update(OAUTH_KEYS)
        if "password" in layer:
            password_of = layer.get("user", "")
        if "password" in layer or "password" in replaced:
            replaced.add("password_file")
        if "cert" in layer:
            replaced.add("key")
        if layer.get("tls") == "false":
            replaced.update(TLS_KEYS)
        elif layer.keys() & TLS_KEYS:
            replaced.add("tls")
        merged = {name: value for name, value in merged.items() if name not in replaced} | layer
    return merged


def build_endpoint(settings: Settings) -> Endpoint:
    """Validate merged settings. Raises CorgiError "invalid-argument"."""
    files = {name: settings[name] for name in TLS_KEYS if name in settings}
    user, password, token = (settings.get(name, "") for name in ("user", "password", "token"))
    if files and settings.get("tls") == "false":
        raise CorgiError("invalid-argument", f"TLS is turned off, but {next(iter(files))} is set")
    if "key" in files and "cert" not in files:
        raise CorgiError("invalid-argument", "a TLS key was given without its certificate")
    if user and settings.keys() & TOKEN_KEYS:
        raise _both_identities()
    if bool(user) != bool(password):
        missing = "a user was given without a password" if user else "a password was given without a user"
        raise CorgiError("invalid-argument", missing, hint="give both, or use a token")
    tls = TLS(**files) if files or settings.get("tls") == "true" else None
    addresses = tuple(parse_addresses(settings.get("servers", DEFAULT_SERVERS)))
    password_file = PasswordFile(settings["password_file"], password) if "password_file" in settings else None
    return Endpoint(addresses, tls, user, password, token, _token_source(settings, password_file), password_file)


def _password_settings(password: object) -> Settings:
    if isinstance(password, PasswordFile):
        return {"password": password.password, "password_file": password.path}
    return _texts({"password": password})


def _token_source(settings: Settings, password_file: PasswordFile | None) -> TokenSource | None:
    if not settings.keys() & OAUTH_KEYS:
        return TokenFile(settings["token_file"]) if "token_file" in settings else None
    if "token_url" not in settings or "user" not in settings:
        hint = "give token_url, the client ID as the user, and the client's secret as the password"
        raise CorgiError("invalid-argument", "the settings for client credentials are incomplete", hint=hint)
    scope = settings.get("scope", "")
    audience = settings.get("audience", "")
    credentials = ClientCredentials(settings["token_url"], settings["user"], settings["password"], scope, audience)
    return credentials if password_file is None else CredentialsInFile.of(credentials, password_file)


def _token_settings(token: object, *, in_url: bool = False) -> Settings:
    """Return the settings for a token or its source. A URL has the client's ID and secret in another place."""
    if isinstance(token, TokenFile):
        return _texts({"token_file": os.fspath(token.path)})
    if isinstance(token, ClientCredentials):
        options = {"token_url": token.token_url, "scope": token.scope or None, "audience": token.audience or None}
        return _texts(options if in_url else {**options, "user": token.client_id, "password": token.client_secret})
    if isinstance(token, SavedLogin) and in_url:
        return _SAVED_LOGIN
    if callable(token):
        return {} if in_url else {"token": "callback"}  # it replaces the credentials of earlier layers
    return _texts({"token": token})


def _both_identities() -> CorgiError:
    return CorgiError("invalid-argument", "both a token and a user were given", hint="use one of them")


def _cluster_of_environment() -> Settings:
    """Return the cluster that CORGI_PROFILE or else CORGI_CLUSTER selects. Errors name the variable."""
    variable = next((name for name in (PROFILE_VARIABLE, CLUSTER_VARIABLE) if name in os.environ), None)
    if variable is None:
        return {}
    value = os.environ[variable].strip()
    try:
        settings = load_profile(value) if variable == PROFILE_VARIABLE else find_cluster(value) or parse_servers(value)
        parse_addresses(settings["servers"])
    except CorgiError as error:
        raise CorgiError(error.code, f"{variable}: {error.message}", hint=error.hint) from None
    return settings


def _tls_settings(tls: object) -> Settings:
    if tls is None:
        return {}
    if isinstance(tls, bool):
        return {"tls": "true" if tls else "false"}
    if not isinstance(tls, TLS):
        raise CorgiError("invalid-argument", f"tls must be True, False or a corgi.TLS, not {type(tls).__name__}")
    return {"tls": "true"} | tls.settings()


def _texts(values: Mapping[str, object]) -> Settings:
    """Drop the values that are None, and require the others to be text. Errors do not quote the value."""
    texts = {}
    for name, value in values.items():
        if isinstance(value, str) and value:
            texts[name] = value
        elif value is not None:
            found = "empty" if isinstance(value, str) else type(value).__name__
            raise CorgiError("invalid-argument", f"{name} must be a non-empty string, not {found}")
    return texts


def _invalid_url(why: str) -> CorgiError:
    hint = f"write {TLS_SCHEME}://user:password@host:port,host:port?ca=FILE, and percent-encode special characters"
    return CorgiError("invalid-argument", f"the URL {why}", hint=hint)
