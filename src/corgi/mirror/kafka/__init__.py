"""A Kafka cluster as the source of a mirror."""
