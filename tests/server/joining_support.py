"""Waiting for a condition in tests of clusters that grow."""
