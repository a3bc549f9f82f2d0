"""Delayed messages: requests for timers, and publishing them when they are due."""
