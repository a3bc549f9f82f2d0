"""The connection options of the commands, and the settings that they select.

They are part of the client because ``corgi worker`` is. ``corgi --help`` imports this module, so that must stay cheap.
"""

import os
from collections.abc import Mapping, Sequence
lazy import socket

from corgi.base.cluster.address import NATIVE_PORT, parse_address
from corgi.base.errors import CorgiError
lazy from corgi.client.transport import endpoint
lazy from corgi.client.transport.profiles import Settings, find_cluster, known_names_hint, load_profile

SWITCH = "--tls"  # the only option without a value
FLAGS = {
    "--profile": "profile",
    SWITCH: "tls",
    "--tls-ca": "ca",
    "--tls-cert": "cert",
    "--tls-key": "key",
    "--tls-server-name": "server_name",
    "--user": "user",
    "--password": "password",
    "--token": "token",
}
HELP = """\
  --cluster HOST:PORT,…    CORGI_CLUSTER       addresses, a URL or a profile name
  --profile NAME|PATH      CORGI_PROFILE       a table in clusters.toml, or a profile file
  --tls                    CORGI_TLS           use TLS; implied by the next four
  --tls-ca FILE            CORGI_CA_FILE       the CAs to trust
  --tls-cert FILE          CORGI_CERT_FILE     a client certificate
  --tls-key FILE           CORGI_KEY_FILE      its private key
  --tls-server-name NAME   CORGI_SERVER_NAME   the name in the nodes' certificates
  --user NAME              CORGI_USER          log in with a password
  --password TEXT          CORGI_PASSWORD      prefer the variable: other users can see arguments
  --token TEXT             CORGI_TOKEN         log in with a token"""


def take_options(words: Sequence[str], flags: set[str], given: dict[str, str]) -> list[str]:
    """Move these options from ``words`` to ``given``, and return the other words. Raises "invalid-argument"."""
    rest: list[str] = []
    remaining = iter(words)
    for word in remaining:
        flag, equals, value = word.partition("=")
        if word == "--":
            return [*rest, word, *remaining]
        if flag not in flags:
            rest.append(word)
            continue
        if not equals:
            value = "true" if flag == SWITCH else next(remaining, "")
        if flag == SWITCH and value not in ("true", "false"):
            raise CorgiError("invalid-argument", f"{SWITCH} takes true, false or no value")
        if not value or (not equals and value.startswith("--")):
            raise CorgiError("invalid-argument", f"{flag} needs a value")
        given[FLAGS[flag]] = value
    return rest


def selected_settings(
    cluster: str | None, given: Mapping[str, str], default_profile: str | None = None, *, checks_hosts: bool = True
) -> Settings:
    """Merge ``--cluster``, the other connection options and the environment.

    Options override variables, which override the profile. Raises CorgiError "invalid-argument" for an unknown name; it
    never falls back to the default cluster. Without ``checks_hosts``, such a name is a host that may resolve later.
    """
    options = dict(given)
    profile = options.pop("profile", None)
    if profile is None and cluster is None:
        profile = os.environ.get(endpoint.PROFILE_VARIABLE)
        cluster = os.environ.get(endpoint.CLUSTER_VARIABLE) if profile is None else None
    profile = default_profile if profile is None else profile
    layers = [] if profile is None else [load_profile(profile)]
    layers.append(endpoint.environment_settings())
    if cluster is not None and "://" in cluster:
        layers.append(endpoint.parse_servers(cluster))
    elif cluster is not None:
        layers.insert(-1, _selected(cluster, checks_hosts=checks_hosts))
    return endpoint.merge([*layers, options])


def _selected(cluster: str, *, checks_hosts: bool) -> Settings:
    """Resolve addresses or a name. A name in clusters.toml takes precedence over a host name."""
    parts = [part.strip() for part in cluster.split(",") if part.strip()]
    if not parts:
        raise CorgiError("invalid-argument", "the cluster address is empty", hint="use --cluster HOST:PORT")
    if "@" in cluster:
        raise CorgiError("invalid-argument", "credentials in --cluster need a URL: corgis://USER:PASSWORD@HOST:PORT")
    is_name = len(parts) == 1 and ":" not in cluster
    if is_name and (named := find_cluster(parts[0])):
        return named
    if not checks_hosts:
        parts = [part if ":" in part else f"{part}:{NATIVE_PORT}" for part in parts]
    elif is_name:
        return {"servers": _host(parts[0], known_names_hint())}
    return {"servers": ",".join(str(parse_address(p, what="--cluster")) if ":" in p else _host(p) for p in parts)}


def _host(name: str, hint: str = "") -> str:
    """Return ``name:port`` with the default port, after checking that the host name resolves."""
    try:
        socket.getaddrinfo(name, NATIVE_PORT, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        message = f"there is no cluster named {name!r}, and it does not resolve as a host name"
        raise CorgiError("invalid-argument", message, hint=f"use HOST:PORT{hint and ', or '}{hint}") from None
    return f"{name}:{NATIVE_PORT}"
