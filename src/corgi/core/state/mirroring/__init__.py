"""The state of mirrored and frozen partitions, and the job state that a standby copies."""
