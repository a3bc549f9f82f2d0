"""Failure detection: what this node knows about the liveness of its peers."""
