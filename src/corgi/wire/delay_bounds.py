"""The limits of the requests for delayed messages."""

ID_BYTES_MAX = 64
DUE_MS_MAX = 2**53  # beyond any calendar date
LISTED_MAX = 10_000

# The refusal of a purge or a cancellation for one consumer group. It has the remedy, because hints are not sent.
SHARED_TIMERS = (
    "the topic's other consumer groups would lose the delayed messages too; keep them (delayed=False, --keep-delayed), "
    "publish them first (corgi job run-now), or cancel them for all groups (corgi timer cancel)"
)
