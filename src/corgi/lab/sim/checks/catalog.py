"""The names of the checks that general runs apply. A focus lists its own in ``Scenario.checks``.

A campaign fails if one of them has judged no case. ``docs/internals/simulation.md`` describes each.
"""

from corgi.lab.history.checks import CHECKS

OF_STEPS = (
    "agreement", "promise-went-back", "synced-record-lost", "hole-without-damage", "learned-unchosen",
    "chosen-without-quorum", "false-commit", "diverged", "answer-not-durable", "amnesiac-vote", "founded-twice",
    "forward-out-of-ballot", "change-out-of-turn", "log-time-ahead", "early-answer", "split-generation",
    "stale-commit", "unanswered", "log-start", "node-failed", "restless", "left-waiting", "client-failed",
    "elapsed-ahead", "chunk-changed", "no-progress", "forgotten-work", "abandoned-wait", "served-too-early",
)  # fmt: skip
OF_CLIENTS = (
    *[name for name in CHECKS if name != "write-gap"],  # only a chaos run sets a limit for it
    "corrupt-read", "unjustified-refusal", "wrong-topic", "reordered", "backup-inconsistent", "backup-incomplete",
)  # fmt: skip
OF_QUEUES = (
    "queue-in-two-hands", "queue-session-lost", "queue-held-too-long", "queue-lost", "queue-again", "queue-attempts",
    "late", "queue-backoff", "queue-results", "queue-reset", "queue-lookup", "delayed-order", "deleted-unsettled",
    "retention-unreported", "trace-wrong", "trace-incomplete", "settled-sets-differ",
    "job-lost", "job-expired", "job-purged", "job-paused", "job-counts", "job-cancelled",
    "job-priority", "job-rate", "job-key-rate", "job-concurrency", "job-key-concurrency",
    "dedup-twice", "schedule-twice", "stale-lookup", "over-prefetch", "redelivered-after-ack",
    "schedule-missed", "dedup-late", "poll-early", "poll-late", "waits-for-clocks",
    "share-in-two-hands", "share-again", "share-lost", "share-stalled", "share-lock-lost",
)  # fmt: skip
GENERAL = (*OF_STEPS, *OF_CLIENTS, *OF_QUEUES)
