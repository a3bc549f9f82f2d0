"""The Amazon SQS API, translated to topics with queues and timed leases."""
