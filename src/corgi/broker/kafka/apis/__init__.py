"""One module per Kafka API, with its versions, messages and handler."""
