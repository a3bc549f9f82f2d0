"""Timers, schedules and deduplication IDs."""
