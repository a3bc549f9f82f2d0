"""The state of topics with queues: settled sets, retries, endings and unique names."""
