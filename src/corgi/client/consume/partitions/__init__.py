"""Consumer groups on plain topics: membership, partition streams and commits."""
