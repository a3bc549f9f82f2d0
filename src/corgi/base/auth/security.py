"""A node's security configuration: the users and rules of its file, and how each listener authenticates.

An unknown user gets a decoy credential that no password matches. It is derived from the name and a secret: the
directory's, or else the real users' credentials. So it looks like a real one, and is the same at every attempt, after a
restart, and on every node.
"""

import hmac
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from corgi.base.auth.access import ANONYMOUS, ANYBODY, Access
from corgi.base.auth.credentials import (
    HASHES,
    ITERATIONS_DEFAULT,
    PLAIN,
    SALT_BYTES,
    SCRAM_SHA_256,
    SCRAM_SHA_512,
    Credential,
)
from corgi.base.auth.directory import UserRecord
from corgi.base.auth.providers import Provider
from corgi.base.auth.sasl import NAME_BYTES_MAX
from corgi.base.errors import CorgiError

# "off" allows everything. "audit" does too, and records what would be denied. "required" enforces the rules.
Mode = Literal["off", "audit", "required"]

RECOVERY = "RECOVERY"  # the user of a client that has proved its access to the data folder
_SHOWN_MAX = 50  # characters of an invalid name that are shown


def check_user_name(name: str) -> None:
    """Raise CorgiError "invalid-argument" for a name that SASL cannot carry or that is reserved in rules."""
    if not name or not name.isprintable() or len(name.encode()) > NAME_BYTES_MAX or name in (ANYBODY, ANONYMOUS):
        raise CorgiError("invalid-argument", f"{name[:_SHOWN_MAX]!r} cannot be a user's name")


@dataclass(frozen=True, slots=True)
class User:
    """A user, with its credentials by SCRAM mechanism, and its quotas per node (0: no limit).

    ``since`` and ``sessions_since`` are as in ``UserRecord``.
    """

    name: str
    credentials: Mapping[str, Credential]
    superuser: bool = False
    connections: int = 0
    bytes_per_s: int = 0
    since: int = 0
    sessions_since: int = 0

    def credential(self, mechanism: str) -> Credential | None:
        """Return the credential for a mechanism. PLAIN can use either, and prefers the one that is twice as fast.

        It takes the other if only that one has the old password.
        """
        if mechanism != PLAIN:
            return self.credentials.get(mechanism)
        found = [self.credentials[one] for one in (SCRAM_SHA_256, SCRAM_SHA_512) if one in self.credentials]
        return max(found, key=lambda one: one.old is not None, default=None)


class Security:
    """The security settings of a node.

    Attributes:
        users: The users of the configuration file.
        mechanisms: The SASL mechanisms by Kafka listener. Other Kafka listeners have no login.
        access: The rules of the configuration file. None allows its users everything.
        native: How the native listener enforces rules.
        kafka: The same for Kafka listeners, or None to derive it (``Policy.kafka_mode``).
        metrics: The same for the metrics endpoint.
        first_admin: The administrator of a cluster whose directory is still empty.
        providers: The identity providers whose access tokens are accepted.
    """

    def __init__(
        self,
        users: Iterable[User] = (),
        mechanisms: Mapping[str, tuple[str, ...]] = {},
        access: Access | None = None,
        *,
        native: Mode = "off",
        kafka: Mode | None = None,
        metrics: Mode = "off",
        first_admin: UserRecord | None = None,
        providers: Iterable[Provider] = (),
    ) -> None:
        self.users = {user.name: user for user in sorted(users, key=lambda user: user.name)}
        self.mechanisms = dict(mechanisms)
        self.access = access
        self.native: Mode = native
        self.kafka = kafka
        self.metrics: Mode = metrics
        self.first_admin = first_admin
        self.providers = tuple(providers)

    def provider_of(self, name: str) -> Provider | None:
        """Return the provider whose subject or group has this name. Nobody else can log in under such a name."""
        return next((provider for provider in self.providers if name.startswith(provider.prefix)), None)


class Decoys:
    """Credentials for unknown users, each shaped like a real user's."""

    def __init__(self, users: Collection[User], secret: bytes = b"") -> None:
        self._users = users
        self._secret = secret
        self._known: dict[str, tuple[list[Credential], bytes]] = {}  # real credentials and the key, by mechanism

    def of(self, mechanism: str, name: str) -> Credential:
        known, key = self._known.get(mechanism) or self._prepare(mechanism)
        seed = hmac.digest(key, name.encode(), "sha512")
        like = known[int.from_bytes(seed[-8:]) % len(known)]
        # A real user has one salt per hash function, whether it logs in natively or through Kafka.
        seed = hmac.digest(self._known_key(like.mechanism), name.encode(), "sha512")
        salt = hmac.digest(seed, b"salt", "sha512")[: len(like.salt)]
        key = hmac.digest(seed, b"key", HASHES[like.mechanism])
        return Credential(like.mechanism, salt, like.iterations, key, key)

    def _known_key(self, mechanism: str) -> bytes:
        return (self._known.get(mechanism) or self._prepare(mechanism))[1]

    def _prepare(self, mechanism: str) -> tuple[list[Credential], bytes]:
        found = [user.credential(mechanism) for user in self._users]
        known = [one for one in found if one is not None] or [_form(mechanism)]
        secret = self._secret or b"".join([one.server_key for one in known]) or b"nobody"
        self._known[mechanism] = known, hmac.digest(secret, mechanism.encode(), "sha512")
        return self._known[mechanism]


def _form(mechanism: str) -> Credential:
    """Return the shape of a decoy if no real credential exists."""
    scheme = SCRAM_SHA_256 if mechanism == PLAIN else mechanism
    return Credential(scheme, bytes(SALT_BYTES), ITERATIONS_DEFAULT, b"", b"")


OPEN = Security()
