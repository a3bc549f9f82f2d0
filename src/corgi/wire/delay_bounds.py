"""The limits of the requests for delayed messages."""

from __future__ import annotations

ID_BYTES_MAX = 64
DUE_MS_MAX = 2**53  # beyond any calendar date
LISTED_MAX = 10_000
