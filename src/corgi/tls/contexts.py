"""SSL contexts built from certificate files, and rebuilt when the files change."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Generic, NoReturn, TypeVar

from corgi.base.errors import CorgiError

T = TypeVar("T")
FILE_BYTES_MAX = 4 * 1024 * 1024  # several times the size of an operating system's CA bundle


class Reloading(Generic[T]):
    """A value that ``build`` derives from files. ``error`` says why the files' current contents were rejected.

    The constructor raises the CorgiError of ``build``.
    """

    def __init__(self, paths: Iterable[str], build: Callable[[], T]) -> None:
        self._paths = [Path(path) for path in paths if path]
        self._build = build
        self._versions = self._read_versions()
        self.value = build()
        self.error: CorgiError | None = None

    def refresh(self) -> bool:
        """Rebuild the value if a file has changed, and return whether one has. Invalid files keep the old value."""
        versions = self._read_versions()
        if versions == self._versions:
            return False
        self._versions = versions
        try:
            self.value, self.error = self._build(), None
        except CorgiError as error:
            self.error = error
        return True

    def _read_versions(self) -> list[tuple[int, ...]]:
        versions: list[tuple[int, ...]] = []
        for path in self._paths:
            try:
                status = path.stat()
                versions.append((status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
            except (OSError, ValueError):
                versions.append(())
        return versions


def dialling_context(ca: str, cert: str, key: str, *, check_hostname: bool = True) -> ssl.SSLContext:
    """Return a context for outgoing connections. Without ``ca``, it trusts the operating system's CAs.

    Raises CorgiError "invalid-configuration", which names the file.
    """
    context = _context(ssl.PROTOCOL_TLS_CLIENT, ca, cert, key)
    context.check_hostname = check_hostname
    if not ca:
        context.load_default_certs()
    return context


def accepting_context(ca: str, cert: str, key: str) -> ssl.SSLContext:
    """Return a context for incoming connections. A client certificate is optional, but must be valid if it is sent.

    Sessions cannot be resumed, so every connection is verified against the current CAs. Raises CorgiError
    "invalid-configuration", which names the file.
    """
    context = _context(ssl.PROTOCOL_TLS_SERVER, ca, cert, key)
    context.verify_mode = ssl.CERT_OPTIONAL
    context.options |= ssl.OP_NO_TICKET
    context.num_tickets = 0
    return context


def read_pem(path: str | Path, what: str) -> bytes:
    """Return the contents of a certificate or key file. Raises CorgiError "invalid-configuration"."""
    try:
        with Path(path).open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        raise _unusable(what, path, getattr(error, "strerror", None) or str(error)) from None
    if len(content) > FILE_BYTES_MAX or b"-----BEGIN " not in content:
        raise _unusable(what, path, "it is not a PEM file")
    return content


def _context(protocol: ssl._SSLMethod, ca: str, cert: str, key: str) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    if ca:
        read_pem(ca, "CA file")
        try:
            context.load_verify_locations(ca)
        except OSError:
            raise _unusable("CA file", ca, "it contains no valid certificate") from None
    if cert:
        _load_identity(context, cert, key or cert)
    return context


def _load_identity(context: ssl.SSLContext, cert: str, key: str) -> None:
    def refuse_prompt() -> NoReturn:
        raise _unusable("key", key, "it is encrypted with a passphrase")

    read_pem(cert, "certificate")
    if b"PRIVATE KEY-----" not in read_pem(key, "key"):
        raise _unusable("key", key, "it contains no private key")
    try:
        context.load_cert_chain(cert, key, refuse_prompt)
    except OSError as error:
        mismatch = getattr(error, "reason", "") == "KEY_VALUES_MISMATCH"
        why = f"it does not match the key {key}" if mismatch else f"it or the key {key} is malformed"
        raise _unusable("certificate", cert, why) from None


def _unusable(what: str, path: str | Path, why: str) -> CorgiError:
    message = f"the {what} {path} cannot be used: {why}"
    return CorgiError("invalid-configuration", message, hint="check the file and its permissions")
