"""The gateway's fixed limits. The HTTP guide lists them."""

from corgi.base.limits import KIB, MIB

HEAD_BYTES_MAX = 64 * KIB  # of a request line and its headers
HEAD_TIMEOUT_S = 30.0  # for a client to send them, and again for the body; enforced within twice this time
DECODED_BYTES_MAX = 1 * MIB  # of a message that the console has decoded to JSON
BODY_BYTES_MAX = 4 * MIB  # of a request body, before and after decompression, or of a WebSocket message
GZIP_MEMBERS_MAX = 1_000  # concatenated gzip files in one body; each costs time even if it is empty
JSON_DEPTH_MAX = 64
BATCH_MESSAGES_MAX = 10_000  # per publish request
KEEP_HEADERS_MAX = 32  # names and prefixes per publish request
PAGE_ITEMS_MAX = 1_000
WAIT_S_MAX = 60  # of a long poll
LEASE_S_MAX = 12 * 3_600
