"""Sites with real processes, one for each way to use a topic with queues."""
