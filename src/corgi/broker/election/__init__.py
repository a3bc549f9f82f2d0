"""Heartbeats, gossip and leadership transfer."""
