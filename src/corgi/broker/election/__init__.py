"""Failure detection, heartbeats, leadership and the cluster's time."""
