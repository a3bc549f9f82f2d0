"""The gateway's fixed limits. The HTTP guide lists them."""

from __future__ import annotations

from corgi.base.limits import KIB, MIB

HEAD_BYTES_MAX = 64 * KIB  # of a request line and its headers
HEAD_TIMEOUT_S = 30.0  # for a client to send them, and again for the body; enforced within twice this time
BODY_BYTES_MAX = 4 * MIB  # of a request body or a WebSocket message
JSON_DEPTH_MAX = 64
BATCH_MESSAGES_MAX = 10_000  # per publish request
PAGE_ITEMS_MAX = 1_000
WAIT_S_MAX = 60  # of a long poll
LEASE_S_MAX = 12 * 3_600
