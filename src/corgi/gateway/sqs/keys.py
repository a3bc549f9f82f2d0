"""Gateway keys, and the SQS access keys that are derived from them.

An access key ID is a Corgi token, encrypted with AES-SIV under a gateway key. Its secret is an HMAC of the ID. A
gateway can therefore verify a signature and recover the token without storing either, and roles, expiry and revocation
stay those of the token.

A key file has one gateway key per line, as 64 hex digits. The last one issues access keys, and all of them verify.
"""

import hmac
import logging
import re
import secrets
import time
from base64 import urlsafe_b64decode
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, override

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from corgi.base.auth import tokens
from corgi.base.auth.directory import TOKEN_ID_BYTES
from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.server.machine_files import write_files
from corgi.wire.tls.contexts import Reloading

ID_PREFIX = tokens.ACCESS_KEY_PREFIX
KEY_BYTES = 32
KEYS_MAX = 100
FILE_BYTES_MAX = 64 * KIB
RELOAD_S = 1.0
_KEY = re.compile(r"[0-9a-fA-F]{64}")
_ACCESS_KEY_ID = re.compile(ID_PREFIX + r"([0-9A-F]{8})([0-9A-F]{96})")  # the gateway key's ID, and the sealed token


class AccessKey(NamedTuple):
    """An AWS key pair, and the token that it stands for."""

    id: str
    secret: str
    token: str

    @override
    def __repr__(self) -> str:
        return f"AccessKey(id={self.id!r})"


class GatewayKey:
    """One line of a key file. ``id`` is public, and follows ``ID_PREFIX`` in the access keys that it issues."""

    def __init__(self, secret: bytes) -> None:
        self.line = secret.hex()
        self.id = hmac.digest(secret, b"corgi gateway key id", "sha256")[:4].hex().upper()
        self._cipher = AESSIV(hmac.digest(secret, b"corgi access key id", "sha512"))
        self._secret_key = hmac.digest(secret, b"corgi secret access key", "sha256")

    def issue(self, token: str) -> AccessKey:
        """Return the access key for a token that the cluster has created."""
        random_part = urlsafe_b64decode(token.removeprefix(tokens.PREFIX) + "=")
        sealed = self._cipher.encrypt(random_part, None)
        return self._access_key(f"{ID_PREFIX}{self.id}{sealed.hex().upper()}", token)

    def open(self, access_key_id: str) -> AccessKey | None:
        """Return the access key with this ID, or None if this key did not issue it."""
        parts = _ACCESS_KEY_ID.fullmatch(access_key_id)
        if parts is None or parts[1] != self.id:
            return None
        try:
            random_part = self._cipher.decrypt(bytes.fromhex(parts[2]), None)
        except InvalidTag:
            return None
        return self._access_key(access_key_id, tokens.token_text(random_part))

    def _access_key(self, id_: str, token: str) -> AccessKey:
        return AccessKey(id_, hmac.digest(self._secret_key, id_.encode(), "sha256").hex(), token)


class KeyFile:
    """A gateway's keys, which follow their file. The constructor raises the errors of ``read_keys``."""

    def __init__(self, path: Path) -> None:
        self._file = Reloading([str(path)], lambda: read_keys(path), lambda _new, _old: None)
        self._reload_at = 0.0

    def issue(self, token: str) -> AccessKey:
        return self._current()[-1].issue(token)

    def open(self, access_key_id: str) -> AccessKey | None:
        """Return the access key with this ID, or None if no key in the file issued it."""
        for key in self._current():
            if found := key.open(access_key_id):
                return found
        return None

    def token_id(self, access_key_id: str) -> str:
        """Return the ID of an access key's token. Raises CorgiError "unknown-token"."""
        access_key = self.open(access_key_id)
        if access_key is None:
            hint = "use the key file of the gateways that accept it; without its gateway key, an access key is invalid"
            raise CorgiError("unknown-token", "none of the gateway keys has issued this access key ID", hint=hint)
        return tokens.digest_of(access_key.token.encode())[:TOKEN_ID_BYTES].hex()

    def _current(self) -> list[GatewayKey]:
        if (now := time.monotonic()) >= self._reload_at:
            self._reload_at = now + RELOAD_S
            if self._file.refresh() and (error := self._file.error) is not None:
                logging.getLogger("corgi.gateway").error("%s; the previous gateway keys stay in use", error.message)
        return self._file.value


def read_keys(path: Path) -> list[GatewayKey]:
    """Return the keys of a file, the oldest first. Raises CorgiError "invalid-configuration", which quotes no key."""
    try:
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        raise _unusable(path, f"cannot be read: {getattr(error, 'strerror', None) or error}") from None
    keys = []
    for number, line in enumerate(content.decode("utf-8-sig", "replace").splitlines(), 1):
        if text := line.strip():
            if not _KEY.fullmatch(text):
                raise _unusable(path, f"has something other than 64 hex digits in line {number}")
            keys.append(GatewayKey(bytes.fromhex(text)))
    if not 1 <= len(keys) <= KEYS_MAX or len(content) > FILE_BYTES_MAX:
        raise _unusable(path, f"must have 1 to {KEYS_MAX} keys, and at most {FILE_BYTES_MAX} bytes")
    return keys


def add_key(path: Path) -> list[GatewayKey]:
    """Append a new key to a file, which need not exist, and return all its keys. Raises CorgiError."""
    keys = read_keys(path) if path.exists() else []
    if len(keys) >= KEYS_MAX:
        hint = "remove one with: corgi cluster gateway-keys remove ID"
        raise CorgiError("invalid-argument", f"{path} already has {KEYS_MAX} keys, which is the limit", hint=hint)
    keys.append(GatewayKey(secrets.token_bytes(KEY_BYTES)))
    _write(path, keys)
    return keys


def remove_key(path: Path, key_id: str) -> list[GatewayKey]:
    """Remove a key from a file, and return the others. Raises CorgiError."""
    keys = read_keys(path)
    kept = [key for key in keys if key.id != key_id.upper()]
    if len(kept) == len(keys):
        hint = "see: corgi cluster gateway-keys list"
        raise CorgiError("invalid-argument", f"{path} has no key with the ID {key_id!r}", hint=hint)
    if not kept:
        hint = "first add another with: corgi cluster gateway-keys add"
        raise CorgiError("invalid-argument", f"{key_id} is the only key of {path}", hint=hint)
    _write(path, kept)
    return kept


def _write(path: Path, keys: Sequence[GatewayKey]) -> None:
    write_files(path.parent, {path.name: "".join([f"{key.line}\n" for key in keys])})


def _unusable(path: Path, reason: str) -> CorgiError:
    hint = "use the gateway.keys that corgi cluster init wrote, or create one with: corgi cluster gateway-keys add"
    return CorgiError("invalid-configuration", f"the gateway key file {path} {reason}", hint=hint)
