"""SSL contexts built from certificate files, and rebuilt when the files change."""

import ssl
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NoReturn

from corgi.base.errors import CorgiError

FILE_BYTES_MAX = 4 * 1024 * 1024  # several times the size of an operating system's CA bundle
REST_FACTOR = 100  # a failed attempt that took t seconds is not repeated for 100t, unless a file changes
REST_MAX_S = 5.0


class Reloading[T]:
    """A value that ``build`` derives from files. ``error`` says why the files' current contents were rejected.

    ``check`` receives a new value and the current one, and raises CorgiError to keep the current one. Rejected files
    are tried again although they have not changed, because a certificate may be a few seconds early, or a read may have
    failed. Symbolic links are followed on each call. The constructor raises the CorgiError of ``build``.
    """

    def __init__(self, paths: Iterable[str], build: Callable[[], T], check: Callable[[T, T], None]) -> None:
        self._paths = [Path(path) for path in paths if path]
        self._build = build
        self._check = check
        self._retry_at = 0.0
        self._versions = self._read_versions()
        self.value = build()
        self.error: CorgiError | None = None

    def is_due(self) -> bool:
        """Return whether ``refresh`` may have work. It changes nothing, so any thread may call it."""
        return self._read_versions() != self._versions or self.error is not None

    def refresh(self) -> bool:
        """Rebuild the value if that is due. Return whether it was replaced, or ``error`` has a new message."""
        versions, started = self._read_versions(), time.monotonic()
        if versions == self._versions and (self.error is None or started < self._retry_at):
            return False
        self._versions, before = versions, self.error
        try:
            value = self._build()
            self._check(value, self.value)
        except CorgiError as error:
            now = time.monotonic()
            self.error, self._retry_at = error, now + min(REST_FACTOR * (now - started), REST_MAX_S)
            return before is None or before.message != error.message
        self.value, self.error = value, None
        return True

    def _read_versions(self) -> list[tuple[int, ...]]:
        versions: list[tuple[int, ...]] = []
        for path in self._paths:
            try:
                status = path.stat()
                versions.append((status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
            except OSError, ValueError:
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


def website_context(cert: str, key: str) -> ssl.SSLContext:
    """Return a context for incoming connections that asks for no client certificate.

    Raises CorgiError "invalid-configuration", which names the file.
    """
    return _context(ssl.PROTOCOL_TLS_SERVER, "", cert, key)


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
