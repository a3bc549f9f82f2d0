"""The limits of transaction requests."""

PARTITIONS_MAX = 1_000  # per transaction
CHECKPOINTS_MAX = 1_000
BATCHES_MAX = 512  # per Atomic or Transact
WATCHED_MAX = 100  # producer names per connection
EPOCH_MAX = 2**15 - 1
LIFE_MS_MAX = 900_000  # Kafka's transaction.max.timeout.ms
CHECK_MS_MIN, CHECK_MS_MAX = 100, 86_400_000
CHECK_LIMIT_MAX = 10_000
