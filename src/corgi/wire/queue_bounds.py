"""The limits of queue requests."""

SLEEP_SESSIONS = 2  # session timeouts between the heartbeats of a sleeping worker
SLEEP_SESSIONS_MAX = 3 * SLEEP_SESSIONS  # after which a silent one expires
ROOM_MAX = 10_000  # in-flight messages per worker
REASON_MAX = 200  # characters of a failure reason
SETTLED_MAX = 10_000  # per request
NUMBERS_MAX = 100_000  # attachments per connection
SESSION_MS_MIN, SESSION_MS_MAX = 500, 3_600_000
DELAY_MS_MAX = 30 * 86_400_000
LEASE_MS_MAX = 12 * 3_600_000  # of one extension
FOUND_MAX = 1_000
HOT_MAX = 100
TOKEN_BYTES_MAX = 64
KEY_BYTES_MAX = 65_536
