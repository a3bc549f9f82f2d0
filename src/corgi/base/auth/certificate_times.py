"""The times of a client's certificate that a login is judged by."""

from typing import NamedTuple


class CertificateTimes(NamedTuple):
    """Both are in ms since 1970.

    Attributes:
        issued_ms: Distinguishes a removed user from a later one of the same name.
        expires_ms: TLS compares it only with the node's own clock, which may be slow.
    """

    issued_ms: int = 0
    expires_ms: int = 2**63 - 1
