"""Queue topics at the leader of a partition: dispatch to workers, settlement, limits and hot queues."""
