"""The commands for consumer groups."""
