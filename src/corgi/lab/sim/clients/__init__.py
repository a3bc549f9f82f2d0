"""Simulated clients, which use the raw protocol, the SDK's core, or the whole SDK."""
