"""Producing, fetching and subscribing to messages."""
