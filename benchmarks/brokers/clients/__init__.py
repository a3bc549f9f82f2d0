"""Adapters from each broker's best Python client to ``benchmarks.brokers.client.Client``."""

MASTER = "measured"  # the master's name in Redis Sentinel
