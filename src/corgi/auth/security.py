"""A node's security configuration for Kafka clients: users, access rules, and which listeners authenticate.

An unknown user gets a decoy credential that no password matches. It is derived from the name and the real users'
credentials. So it looks like a real one, and is the same at every attempt, after a restart, and on every node with the
same users.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from corgi.auth.access import ANONYMOUS, ANYBODY, Access
from corgi.auth.credentials import (
    HASHES,
    ITERATIONS_DEFAULT,
    MECHANISMS,
    PLAIN,
    SALT_BYTES,
    SCRAM_SHA_256,
    SCRAM_SHA_512,
    Credential,
)
from corgi.auth.sasl import NAME_BYTES_MAX
from corgi.base.errors import CorgiError

_SHOWN_MAX = 50  # characters of an invalid name that are shown


def check_user_name(name: str) -> None:
    """Raise CorgiError "invalid-argument" for a name that SASL cannot carry or that is reserved in rules."""
    if not name or not name.isprintable() or len(name.encode()) > NAME_BYTES_MAX or name in (ANYBODY, ANONYMOUS):
        raise CorgiError("invalid-argument", f"{name[:_SHOWN_MAX]!r} cannot be a user's name")


@dataclass(frozen=True, slots=True)
class User:
    """A user, with at least one credential, by SCRAM mechanism."""

    name: str
    credentials: Mapping[str, Credential]
    superuser: bool = False

    def credential(self, mechanism: str) -> Credential | None:
        """Return the credential for a mechanism. PLAIN can use either, and prefers the one that is twice as fast."""
        if mechanism != PLAIN:
            return self.credentials.get(mechanism)
        return self.credentials.get(SCRAM_SHA_256) or self.credentials.get(SCRAM_SHA_512)


class Security:
    """The users and rules of a node.

    ``mechanisms`` lists the SASL mechanisms by listener; other listeners do not authenticate. If ``access`` is None,
    every operation is allowed.
    """

    def __init__(
        self,
        users: Iterable[User] = (),
        mechanisms: Mapping[str, tuple[str, ...]] = {},
        access: Access | None = None,
    ) -> None:
        self.users = {user.name: user for user in sorted(users, key=lambda user: user.name)}
        self.mechanisms = dict(mechanisms)
        self.access = access
        self._decoys = {mechanism: _Decoys(mechanism, self.users.values()) for mechanism in MECHANISMS}

    def credential(self, mechanism: str, name: str) -> Credential:
        """Return the user's credential or a decoy. Both take the same time."""
        decoy = self._decoys[mechanism].of(name)
        user = self.users.get(name)
        found = None if user is None else user.credential(mechanism)
        return decoy if found is None else found


class _Decoys:
    """Credentials for unknown users, each shaped like a real user's."""

    def __init__(self, mechanism: str, users: Iterable[User]) -> None:
        found = [user.credential(mechanism) for user in users]
        self._known = [one for one in found if one is not None] or [_form(mechanism)]
        keys = b"".join([one.server_key for one in self._known])
        self._secret = hmac.digest(keys or b"nobody", mechanism.encode(), "sha512")

    def of(self, name: str) -> Credential:
        seed = hmac.digest(self._secret, name.encode(), "sha512")
        like = self._known[int.from_bytes(seed[-8:]) % len(self._known)]
        salt = hmac.digest(seed, b"salt", "sha512")[: len(like.salt)]
        key = hmac.digest(seed, b"key", HASHES[like.mechanism])
        return Credential(like.mechanism, salt, like.iterations, key, key)


def _form(mechanism: str) -> Credential:
    """Return the shape of a decoy if no real credential exists."""
    scheme = SCRAM_SHA_256 if mechanism == PLAIN else mechanism
    return Credential(scheme, bytes(SALT_BYTES), ITERATIONS_DEFAULT, b"", b"")


OPEN = Security()
