"""SCRAM credentials: enough to verify a password, but not to recover it or impersonate the user (RFC 5802, 7677).

The text form is that of RFC 5803, which other programs also write:

    SCRAM-SHA-256$15000:<salt>$<stored key>:<server key>        (all three in base64)

Passwords are used as UTF-8 without SASLprep, as in Kafka and its clients.
"""

import base64
import binascii
import hashlib
import hmac
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple, override

from corgi.base.errors import CorgiError

SCRAM_SHA_256, SCRAM_SHA_512, PLAIN = "SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN"
HASHES = {SCRAM_SHA_256: "sha256", SCRAM_SHA_512: "sha512"}
MECHANISMS = (SCRAM_SHA_256, SCRAM_SHA_512, PLAIN)
ITERATIONS_MIN = 4_096  # RFC 7677
ITERATIONS_DEFAULT = 15_000  # recommended by the same RFC
ITERATIONS_MAX = 200_000  # the node computes this many for a PLAIN login
SALT_BYTES = 16
SALT_BYTES_MAX = 64
PASSWORD_BYTES_MAX = 1024
_TEXT = re.compile(r"(SCRAM-SHA-(?:256|512))\$([0-9]{1,7}):([\w+/=]+)\$([\w+/=]+):([\w+/=]+)", re.ASCII)


class Salting(NamedTuple):
    """The part of a credential that every SCRAM challenge reveals."""

    mechanism: str
    salt: bytes
    iterations: int


@dataclass(frozen=True, slots=True)
class Derivation:
    """The slow step from a password to its salted form: ``iterations`` rounds of PBKDF2."""

    mechanism: str
    password: bytes = field(repr=False)
    salt: bytes
    iterations: int

    def run(self) -> bytes:
        """Return the salted password. This takes milliseconds, and releases the GIL."""
        return hashlib.pbkdf2_hmac(HASHES[self.mechanism], self.password, self.salt, self.iterations)


@dataclass(frozen=True, slots=True)
class Credential:
    """A stored credential. ``mechanism`` is the SCRAM mechanism whose hash function it uses.

    ``old`` is that of the previous password during a rotation. It has the same salt and iterations.
    """

    mechanism: str
    salt: bytes
    iterations: int
    stored_key: bytes
    server_key: bytes
    old: Credential | None = None

    @override
    def __str__(self) -> str:
        salt, stored, server = (base64.b64encode(one).decode() for one in (self.salt, self.stored_key, self.server_key))
        return f"{self.mechanism}${self.iterations}:{salt}${stored}:{server}"

    @override
    def __repr__(self) -> str:
        return f"<{self.mechanism} credential>"  # keep the keys out of logs

    @property
    def accepted(self) -> tuple[Credential, ...]:
        """The credentials that a login may match."""
        return (self,) if self.old is None else (self, self.old)

    @property
    def salting(self) -> Salting:
        return Salting(self.mechanism, self.salt, self.iterations)

    def derivation(self, password: bytes) -> Derivation:
        """Return the computation needed to check a password."""
        return Derivation(self.mechanism, password, self.salt, self.iterations)

    def fits(self, salted_password: bytes) -> bool:
        """Return whether this is the salted form of the correct password."""
        return hmac.compare_digest(_stored_key(self.mechanism, salted_password), self.stored_key)

    def proves(self, auth_message: bytes, proof: bytes) -> bool:
        """Return whether ``proof`` was computed from the correct password (RFC 5802 section 3)."""
        signature = keyed(self.mechanism, self.stored_key, auth_message)
        if len(proof) != len(signature):
            return False
        client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
        return hmac.compare_digest(_digest(self.mechanism, client_key), self.stored_key)

    def signature(self, auth_message: bytes) -> bytes:
        """Return the server signature, which proves to the client that the node has the user's credential."""
        return keyed(self.mechanism, self.server_key, auth_message)


def credential_of(derivation: Derivation) -> Credential:
    """Compute the credential for a password, salt and iteration count."""
    return credential_from(derivation.mechanism, derivation.salt, derivation.iterations, derivation.run())


def credential_from(mechanism: str, salt: bytes, iterations: int, salted_password: bytes) -> Credential:
    """Compute the credential for a password that is already salted."""
    server_key = keyed(mechanism, salted_password, b"Server Key")
    return Credential(mechanism, salt, iterations, _stored_key(mechanism, salted_password), server_key)


def new_credentials(
    password: bytes, random_bytes: Callable[[int], bytes], reused: Iterable[Salting] = ()
) -> list[Credential]:
    """Compute a credential for each SCRAM mechanism, with a new salt unless one is ``reused``.

    Raises CorgiError "invalid-argument" for an unusable password.
    """
    check_password(password)
    saltings = {one: Salting(one, random_bytes(SALT_BYTES), ITERATIONS_DEFAULT) for one in HASHES}
    saltings |= {one.mechanism: one for one in reused}
    return [credential_of(Derivation(one.mechanism, password, one.salt, one.iterations)) for one in saltings.values()]


def check_password(password: bytes) -> None:
    """Raise CorgiError "invalid-argument" for a password that SASL cannot carry."""
    if not password or b"\0" in password or len(password) > PASSWORD_BYTES_MAX:
        raise CorgiError("invalid-argument", f"a password must have 1 to {PASSWORD_BYTES_MAX} bytes and no NUL")


def client_proof(mechanism: str, salted_password: bytes, auth_message: bytes) -> bytes:
    """Return the proof that a client sends (RFC 5802 section 3)."""
    client_key = keyed(mechanism, salted_password, b"Client Key")
    signature = keyed(mechanism, _digest(mechanism, client_key), auth_message)
    return bytes(a ^ b for a, b in zip(client_key, signature, strict=True))


def parse_credential(text: str) -> Credential:
    """Parse the text form. Raises CorgiError "invalid-argument", whose message never contains the text."""
    match = _TEXT.fullmatch(text)
    if match is None:
        raise _refuse("it is not SCRAM-SHA-256$ITERATIONS:SALT$STOREDKEY:SERVERKEY, or the same with 512")
    mechanism, iterations = match[1], int(match[2])
    try:
        salt, stored, server = (base64.b64decode(part, validate=True) for part in match.group(3, 4, 5))
    except binascii.Error:
        raise _refuse("its salt or one of its keys is not base64") from None
    if not ITERATIONS_MIN <= iterations <= ITERATIONS_MAX:
        raise _refuse(f"it has {iterations} iterations, but needs {ITERATIONS_MIN} to {ITERATIONS_MAX}")
    if not 1 <= len(salt) <= SALT_BYTES_MAX:
        raise _refuse(f"its salt has {len(salt)} bytes, but needs 1 to {SALT_BYTES_MAX}")
    size = hashlib.new(HASHES[mechanism]).digest_size
    if len(stored) != size or len(server) != size:
        raise _refuse(f"the keys of {mechanism} must have {size} bytes each")
    return Credential(mechanism, salt, iterations, stored, server)


def keyed(mechanism: str, key: bytes, message: bytes) -> bytes:
    """Return the mechanism's HMAC of a message."""
    return hmac.digest(key, message, HASHES[mechanism])


def _digest(mechanism: str, data: bytes) -> bytes:
    return hashlib.new(HASHES[mechanism], data).digest()


def _stored_key(mechanism: str, salted_password: bytes) -> bytes:
    return _digest(mechanism, keyed(mechanism, salted_password, b"Client Key"))


def _refuse(why: str) -> CorgiError:
    return CorgiError("invalid-argument", f"a credential cannot be used: {why}", hint="make one: corgi user entry NAME")
