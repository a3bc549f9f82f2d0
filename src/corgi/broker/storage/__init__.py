"""Disk space, snapshots, segment rewriting, scrubbing and repair."""
