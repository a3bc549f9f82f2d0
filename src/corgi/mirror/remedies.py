"""The hints of a refused promotion. They mention ``--force`` only if the source may really be lost."""

from collections.abc import Collection

from corgi.base.errors import CorgiError
from corgi.base.support.formatting import format_duration
from corgi.wire.mirror_messages import MirrorInfo

CONTACT_MS = 15_000  # a mirror reports to each partition several times within this
NOT_READY = "stop the source's producers and consumers, let the mirror catch up, and try again"
_LOGIN = "promote needs the same --from-user, --from-tls and other --from options as corgi mirror run"
_LOGIN_CODES = ("authentication-failed", "permission-denied", "tls-failed", "tls-required", "certificate-refused")
_OTHER_BROKER = "name another of its brokers with --from HOST:PORT"


def is_refused_login(error: CorgiError) -> bool:
    """Return whether the source is running, but does not accept the connection options."""
    return error.code in _LOGIN_CODES or "login" in error.message or "--from-tls" in error.hint


def remedy(error: CorgiError, copies: Collection[MirrorInfo]) -> str:
    """Return the hint for a source that could not be read, given the partitions that are copied from it."""
    if error.code in ("invalid-argument", "invalid-configuration", "unsupported-version"):
        return error.hint
    contacts_ms = [copy.silent_ms for copy in copies if 0 <= copy.silent_ms < CONTACT_MS and not copy.problem]
    if is_refused_login(error):
        return _LOGIN
    if contacts_ms:
        ago = format_duration(min(contacts_ms) / 1000)
        return f"a mirror reached the source {ago} ago, so try again, or {_OTHER_BROKER}; {_LOGIN}"
    return f"{_OTHER_BROKER}; only if the whole source is lost, use --force"
