"""Topic administration, metadata and offsets, and the cleanup of partitions."""
