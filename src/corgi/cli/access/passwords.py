"""Reading, generating and salting the passwords of users."""

import sys
lazy import secrets
lazy from getpass import getpass

from corgi.base.auth.credentials import PASSWORD_BYTES_MAX, SALT_BYTES, Credential, Derivation, credential_of
from corgi.base.errors import CorgiError


def new_password(*, ask: bool) -> str:
    """Return a random password, or with ``ask`` the one that the operator enters."""
    return read_password().decode(errors="surrogateescape") if ask else secrets.token_hex(SALT_BYTES)


def read_password() -> bytes:
    """Read a password from the terminal, or from the first line of stdin. Raises CorgiError "invalid-argument"."""
    if sys.stdin is not None and sys.stdin.isatty():
        password = getpass("password: ", stream=sys.stderr).encode(errors="surrogateescape")
        if getpass("repeat password: ", stream=sys.stderr).encode(errors="surrogateescape") != password:
            raise CorgiError("invalid-argument", "the passwords do not match", hint="run the command again")
    else:  # raw bytes, independent of the locale
        password = b"" if sys.stdin is None else sys.stdin.buffer.readline(2 * PASSWORD_BYTES_MAX).rstrip(b"\r\n")
    if not password or b"\0" in password or len(password) > PASSWORD_BYTES_MAX:
        raise CorgiError(
            "invalid-argument",
            f"a password must have 1 to {PASSWORD_BYTES_MAX} bytes and no NUL",
            hint="pass the password as the first line of stdin",
        )
    return password


def salted_credential(mechanism: str, password: bytes, iterations: int) -> Credential:
    """Return the credential that a node stores for a password."""
    return credential_of(Derivation(mechanism, password, secrets.token_bytes(SALT_BYTES), iterations))
