"""The model of a topic with queues."""
