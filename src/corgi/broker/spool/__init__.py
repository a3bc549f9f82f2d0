"""Spools: messages that a node accepts without a majority, and stores in their partitions when one returns."""
