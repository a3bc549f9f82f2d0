"""Deterministic simulation: real nodes with simulated links, disks and clients, in one thread and in virtual time."""
