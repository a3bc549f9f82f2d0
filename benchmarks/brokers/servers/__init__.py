"""Three-node loopback clusters of each broker, configured as its documentation recommends for durable data."""
