"""Limits on delivery. Sizes are in bytes and times in seconds, unless the name has another unit."""

from corgi.base.limits import (
    CLIENT_OUTPUT_HIGH,
    CLIENT_OUTPUT_LOW,
    FRAME_BYTES_MAX,
    KIB,
    LARGE_BATCH_BYTES_MAX,
    MIB,
    VALUE_BYTES_MAX,
)

QUANTUM_BYTES = 256 * KIB  # served to one subscription before moving on to the next
QUANTUM_BATCHES = 64
TAIL_TURN_BYTES = 4 * MIB  # pushed to all tail readers per loop iteration; with the next limit, 5 ms at most
TAIL_TURN_BATCHES = 512
BACKLOG_TURN_BYTES = 2 * MIB  # served to lagging readers per loop iteration
BACKLOG_TURN_BATCHES = 320
CHUNKED_PER_BATCH = 32  # this many batches of a chunk cost as much as one other batch
FRAME_BATCHES = 4  # the cost of one pushed frame, measured in batches
CLIENT_BUFFER_HIGH = 512 * KIB  # unsent output at which reads for a client pause until it drains
PARKED_CHECK_S = 0.050  # interval for rechecking a blocked client, in case no drain event arrives
COLD_BYTES_MAX = 8 * MIB  # values being read from disk or waiting to be served; further readers queue
COLD_CACHE_BYTES = 8 * MIB  # cache of values read from disk
COLD_CACHE_VALUES = 16_384  # each costs 300 bytes besides its own
CACHED_TURN_BYTES = 4 * MIB  # values copied from the page cache per loop iteration: about 1 ms
CACHED_READ_BYTES = 16 * KIB  # the fixed cost of one such read, measured in bytes
AHEAD_VALUES = 16  # read-ahead per lagging reader; each small read costs a thread switch
AHEAD_BYTES = 256 * KIB  # read-ahead per lagging reader, in bytes
AHEAD_TOTAL_BYTES = 4 * MIB  # no read-ahead while this much is being read
JOIN_BATCH_BYTES = 4 * KIB  # batches smaller than this on average are joined: one copy beats many buffers
JOIN_PINNED_RATIO = 8  # copy a slice that would pin a value this many times its size in memory
CREDIT_MAX = 1024 * MIB  # outstanding credit per subscription
SUBSCRIPTIONS_MAX = 10_000  # per connection
POLLS_MAX = 64  # pending long polls per connection
POLL_BYTES_MAX = 32 * MIB  # per poll response, not counting the first batch
POLL_BATCHES_MAX = 512  # per poll response: about 2 ms of work

assert CLIENT_OUTPUT_LOW < CLIENT_BUFFER_HIGH <= CLIENT_OUTPUT_HIGH
assert QUANTUM_BYTES <= BACKLOG_TURN_BYTES <= TAIL_TURN_BYTES
assert QUANTUM_BATCHES <= BACKLOG_TURN_BATCHES <= TAIL_TURN_BATCHES
assert VALUE_BYTES_MAX <= COLD_CACHE_BYTES
assert AHEAD_BYTES <= AHEAD_TOTAL_BYTES < COLD_BYTES_MAX
assert POLL_BYTES_MAX + LARGE_BATCH_BYTES_MAX < FRAME_BYTES_MAX
