"""Capturing and restoring a Paxos group's state."""
