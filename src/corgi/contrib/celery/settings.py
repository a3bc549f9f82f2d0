"""Celery's connection settings, translated to those of a Corgi client and to topic names."""

import difflib
import re
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

from corgi import TLS, CorgiError, Endpoint
from corgi._internal import between, limits
from corgi.contrib import jobs
from corgi.contrib.jobs.options import WorkerOptions
from corgi.contrib.jobs.tokens import hashable_token
from corgi.integration import resolve, seconds

SCHEMES = ("corgi", "corgis")
DEFAULT_PREFIX = "celery"
CONNECT_TIMEOUT_S = 4.0  # Celery's default

_URL = re.compile(
    r"(?P<scheme>corgis?)://(?P<login>[^?]*@)?(?P<hosts>[^/?]*)(?:/(?P<path>[^?]*))?(?P<query>\?.*)?", re.S
)
_TOKEN = re.compile(r"(?<=[?&])token=([^&]*)&?")
_SSL_KEYS = {"ca_certs": "ca", "certfile": "cert", "keyfile": "key", "server_hostname": "server_name"}


@dataclass(frozen=True, slots=True)
class Options(WorkerOptions):
    """The contents of `broker_transport_options`. The Celery guide describes them."""

    dead_letter_failures: bool = True
    partitions: int = 1
    publish_timeout: float | str = "60s"
    compression: str = "none"
    profile: str | None = None
    token: Any = field(default=None, repr=False, compare=False)

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> Options:
        """Validate the options. Those of Kombu and of other transports are ignored, but a likely typo is refused."""
        names = cls.__dataclass_fields__.keys()
        for name in given.keys() - names:
            for close in difflib.get_close_matches(name, names, 1, 0.85):
                raise CorgiError(
                    "invalid-argument", f"unknown transport option {name!r}", hint=f"did you mean {close}?"
                )
        options = cls(**{name: given[name] for name in names & given.keys()})
        between(options.partitions, "partitions", 1, 1_000)
        seconds(options.publish_timeout, "publish_timeout")
        return options


class Cluster:
    """A cluster, and the topics of one application in it.

    Args:
        urls: URLs of the same cluster. The first one gives the credentials, the TLS settings and the topic prefix.
        options: The transport options.
        ssl: Celery's `broker_use_ssl`.
        user: A user name that is not in the URL.
        secret: That user's password, or a token or its source if there is no user. The option `token` replaces both.
        connect_timeout_s: How long to wait for the first node.

    Raises:
        CorgiError: `invalid-argument` or `invalid-configuration`.
    """

    def __init__(
        self,
        urls: Sequence[str],
        options: Mapping[str, Any],
        *,
        ssl: object = None,
        user: str | None = None,
        secret: Any = None,
        connect_timeout_s: float | None = None,
    ) -> None:
        self.options = Options.parse(options)
        self.publish_timeout_s = seconds(self.options.publish_timeout)
        first, *others = [_split(url) for url in urls]
        self.prefix = jobs.check_prefix(unquote(first["path"] or "").strip("/") or DEFAULT_PREFIX)
        self.results = f"{self.prefix}-results"
        self.chords = f"{self.prefix}-chords"
        self.bodies = f"{self.prefix}-bodies"
        self.routes = f"{self.prefix}-routes"
        self.replies = f"{self.prefix}-replies"
        self.revoked = f"{self.prefix}-revoked"
        hosts = ",".join(url["hosts"] for url in (first, *others) if url["hosts"])
        if not hosts and (first["login"] or first["query"]):
            raise CorgiError("invalid-argument", "a Corgi URL with credentials or options needs a host")
        if self.options.token is not None:
            user = None
            secret = self.options.token
        self.token = None if user else hashable_token(secret or None)
        self.endpoint: Endpoint = resolve(
            f"{first['scheme']}://{first['login'] or ''}{hosts}{first['query'] or ''}" if hosts else None,
            profile=self.options.profile,
            tls=_tls(ssl) or (first["scheme"] == "corgis" or None),
            user=user or None,
            password=secret if user else None,
            token=self.token,
        )
        self._url = self.endpoint.url()
        self._connect_timeout_s = connect_timeout_s or CONNECT_TIMEOUT_S
        self._client: jobs.ProcessClient | None = None

    @property
    def client(self) -> jobs.ProcessClient:
        """This process's client."""
        if self._client is None or self._client.closed:
            self._client = jobs.client_for(
                self._url,
                token=self.token if callable(self.token) else None,  # a URL cannot hold a callback
                password=self.endpoint.password_file,  # nor this
                connect_timeout=self._connect_timeout_s,
                publish_timeout=self.options.publish_timeout,
                compression=self.options.compression,
            )
        return self._client

    def discover(self) -> None:
        """Connect briefly, so that this process and its future children know the other nodes. Raises CorgiError."""
        options = {
            "token": self.token if callable(self.token) else None,
            "password": self.endpoint.password_file,
            "connect_timeout": CONNECT_TIMEOUT_S,
        }
        with closing(jobs.ProcessClient(self._url, options)) as client:
            client.wait_for(client.connected, limit=limits.CONNECTING)

    def queue(self, name: str) -> str:
        """Return the topic of a durable queue."""
        return jobs.queue_topic(self.prefix, name)

    def broadcast(self, exchange: str) -> str:
        """Return the topic that carries an exchange's messages to temporary queues."""
        return jobs.queue_topic(f"{self.prefix}-broadcast", exchange)


def masked(url: str, mask: str = "**") -> str:
    """Return URLs, which may be separated by semicolons, with their passwords and tokens replaced."""
    return ";".join(_masked(one, mask) for one in re.split(r";(?=corgis?://)", url))


def has_token(url: str) -> bool:
    return _TOKEN.search(url) is not None


def without_secrets(url: str) -> str:
    """Return a URL without its user, password and token."""
    parts = _URL.fullmatch(url)
    if parts is None:
        return url
    return _TOKEN.sub("", url.replace(parts["login"] or "", "", 1)).rstrip("?&")


def _masked(url: str, mask: str) -> str:
    url = re.sub(r"(?<=://)([^:@/]*):.*@", lambda found: f"{found[1]}:{mask}@", url, count=1)
    return re.sub(r"(?<=[?&]token=)[^&]*", lambda _: mask, url)


def _split(url: str) -> re.Match[str]:
    parts = _URL.fullmatch(url.strip() if "://" in url else f"corgi://{url}")
    if parts is None:
        hint = "write corgi://user:password@host:port/prefix, or corgis://... for TLS"
        raise CorgiError("invalid-argument", f"{masked(url)!r} is not a Corgi URL", hint=hint)
    return parts


def _tls(ssl: object) -> TLS | bool:
    """Translate `broker_use_ssl`, in the form for RabbitMQ or Redis. Certificates are always verified."""
    if not isinstance(ssl, Mapping):
        return bool(ssl)
    given = {name.removeprefix("ssl_"): value for name, value in ssl.items()}
    return bool(ssl) and TLS(**{ours: given[theirs] for theirs, ours in _SSL_KEYS.items() if theirs in given})
