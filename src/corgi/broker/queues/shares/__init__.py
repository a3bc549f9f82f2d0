"""Kafka's share groups."""
