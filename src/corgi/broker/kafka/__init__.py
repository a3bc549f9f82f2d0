"""The Kafka protocol: I/O-free sessions that translate a client's requests into the node's own."""
