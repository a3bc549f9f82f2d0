"""Leases on queue messages: prefetch, start, settlement, revocation and draining."""
